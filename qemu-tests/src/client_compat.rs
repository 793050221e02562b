//! Client compatibility harness: runs common client commands against a cluster and tabulates the results.
//!
//! [`KUBECTL`] and [`HELM`] list the commands, and [`Language`] covers client libraries. Any cluster with a kubeconfig will do.

mod commands;
mod libraries;
mod listeners;
mod operators;

use std::fmt::Write as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use crate::tools::Tool;

pub use commands::{Command, HELM, KUBECTL};
pub use libraries::{Language, STEPS};
pub use listeners::ListeningCommand;
pub use operators::{kettles, operators, wheels};

/// Returns the directory of the client fixtures.
#[must_use]
pub fn files() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/clients")
}

/// A client binary with its own namespace.
#[derive(Debug, Clone)]
pub struct Client {
    pub tool: Tool,
    /// The client's namespace, which is also its column heading.
    pub namespace: String,
}

impl Client {
    /// Runs a command, checks its output and returns its duration.
    fn run(&self, (command, expected): Command, node: &str) -> anyhow::Result<Duration> {
        let place = |word: &str| word.replace("NS", &self.namespace).replace("NODE", node);
        let word = |word: &str| match word.strip_prefix("./") {
            Some(file) => files().join(file).display().to_string(),
            None => place(word),
        };
        let words: Vec<String> = command.split(' ').map(word).collect();
        let mut arguments = vec!["--namespace", &self.namespace];
        arguments.extend(words.iter().map(String::as_str));
        let started = Instant::now();
        let mut run = self.tool.command(&arguments);
        // Input for the command that reads stdin.
        let typed = File::open(files().join("web.yaml"))?;
        let output = run.env("KUBE_EDITOR", "sed -i s/blue/green/").stdin(typed).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        // `kubectl diff` exits with 1 when it finds a difference.
        let is_answer = command.starts_with("diff") && output.status.code() == Some(1);
        let expected = place(expected);
        ensure!(
            (output.status.success() || is_answer) && said.contains(&expected),
            "{}: {command}: {}, not {expected:?}\n{said}{}",
            self.namespace,
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(started.elapsed())
    }
}

/// One result per client: a duration or an error.
pub type ClientResults = Vec<anyhow::Result<Duration>>;

/// Command results by client.
#[derive(Debug, Default)]
pub struct Table {
    clients: Vec<String>,
    rows: Vec<(String, ClientResults)>,
}

impl Table {
    /// Creates an empty table for these clients.
    #[must_use]
    pub fn new(clients: Vec<String>) -> Self {
        Self { clients, rows: Vec::new() }
    }

    /// Runs all commands in order. Clients run in parallel, except for commands on the shared node. With `stop`, the first failure is
    /// returned instead of recorded.
    pub fn of(
        clients: &[Client],
        commands: &[Command],
        node: &str,
        stop: bool,
    ) -> anyhow::Result<Self> {
        let mut table = Self::new(clients.iter().map(|it| it.namespace.clone()).collect());
        for command in commands {
            let cells: ClientResults = if command.0.contains("NODE") {
                clients.iter().map(|client| client.run(*command, node)).collect()
            } else {
                in_parallel(clients, |client| client.run(*command, node))
            };
            table.add(command.0, cells, stop)?;
        }
        Ok(table)
    }

    /// Adds and prints a row. With `stop`, a failed cell is returned as an error.
    pub fn add(&mut self, what: &str, mut cells: ClientResults, stop: bool) -> anyhow::Result<()> {
        let failed = cells.iter().position(Result::is_err).filter(|_| stop);
        if let Some(failed) = failed {
            cells.swap_remove(failed)?;
        }
        for failure in cells.iter().filter_map(|cell| cell.as_ref().err()) {
            println!("{failure:#}");
        }
        println!("{what}: {}", cells.iter().map(told).collect::<Vec<_>>().join(" | "));
        self.rows.push((what.to_owned(), cells));
        Ok(())
    }

    /// Counts the failed cells.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.rows.iter().flat_map(|(_, cells)| cells).filter(|cell| cell.is_err()).count()
    }

    /// Renders the table in Markdown, with `ok` or the last error line in each cell.
    #[must_use]
    pub fn markdown(&self) -> String {
        let lines = "---|".repeat(self.clients.len());
        let mut text = format!("\n| | {} |\n|---|{lines}\n", self.clients.join(" | "));
        for (what, cells) in &self.rows {
            let cells: Vec<String> = cells
                .iter()
                .map(|cell| match cell {
                    Ok(_) => "ok".to_owned(),
                    Err(error) => last_line(&error.to_string()),
                })
                .collect();
            let what = what.replace('|', "\\|");
            let _ = writeln!(text, "| `{what}` | {} |", cells.join(" | "));
        }
        text
    }
}

/// Maps over the items in parallel and preserves their order.
pub fn in_parallel<T: Sync>(
    all: &[T],
    work: impl Fn(&T) -> anyhow::Result<Duration> + Sync,
) -> ClientResults {
    std::thread::scope(|scope| {
        let running: Vec<_> = all.iter().map(|one| scope.spawn(|| work(one))).collect();
        let ended = running.into_iter().map(std::thread::ScopedJoinHandle::join);
        ended.map(|it| it.unwrap_or_else(|_| bail!("a client has panicked"))).collect()
    })
}

fn told(cell: &anyhow::Result<Duration>) -> String {
    cell.as_ref().map_or_else(|_| "failed".to_owned(), |it| format!("{:.1} s", it.as_secs_f64()))
}

/// Formats the last output line for a table cell.
fn last_line(said: &str) -> String {
    const MOST: usize = 160;
    let line = said.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("nothing");
    let line: String = line.trim().chars().take(MOST).collect();
    line.replace('|', "\\|")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_table_shows_failures_and_causes() {
        let mut table = Table::new(vec!["a".to_owned(), "b".to_owned()]);
        let failed = Err(anyhow::anyhow!("b: get: exit status: 1\n\nerror: x | y\n"));
        table.add("get", vec![Ok(Duration::ZERO), failed], false).expect("it goes on");
        assert_eq!(
            table.markdown(),
            "\n| | a | b |\n|---|---|---|\n| `get` | ok | error: x \\| y |\n"
        );
        assert_eq!(table.failures(), 1);
        let failed = vec![Err(anyhow::anyhow!("no"))];
        assert!(table.add("get", failed, true).is_err(), "it is the end");
    }
}
