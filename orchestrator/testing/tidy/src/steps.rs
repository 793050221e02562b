//! Parser for shell blocks in the documentation: commands and their expected output.
//! ```text
//! # Not run by a test: it needs a server.    as the first line: the whole block is left out, and the reader sees why
//! kubectl get pods
//! # prints: web-… 1/1 Running …              a whole line of what it prints; `…` stands for anything, a space for any number of them
//! kubectl get secrets
//! # fails: …forbidden…                       the same, of a command that has to fail
//! ```
//!
//! A command is one line, continued by a backslash or a here-document. `make suite ONLY=docs` runs the commands.

use anyhow::{Context as _, ensure};

const NOT_RUN: &str = "# Not run by a test: ";
const PRINTS: &str = "# prints: ";
const FAILS: &str = "# fails: ";

/// A documented command and its expected result.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub command: String,
    /// Patterns for lines that the output must contain.
    pub prints: Vec<String>,
    /// Whether the command must exit with a non-zero code.
    pub fails: bool,
}

/// Returns the reason in a block's first line if the block is marked as not run by a test.
#[must_use]
pub fn why_not_run(block: &str) -> Option<&str> {
    block.lines().next()?.strip_prefix(NOT_RUN).filter(|reason| !reason.trim().is_empty())
}

/// Parses a block's commands. Fails on an unterminated command, or an expectation without a command.
pub fn of(block: &str) -> anyhow::Result<Vec<Step>> {
    let (mut steps, mut lines) = (Vec::<Step>::new(), block.lines());
    while let Some(line) = lines.next() {
        if let Some(promise) = line.strip_prefix(PRINTS).or_else(|| line.strip_prefix(FAILS)) {
            let step = steps.last_mut().with_context(|| format!("no command before {line:?}"))?;
            step.prints.push(promise.to_owned());
            step.fails |= line.starts_with(FAILS);
        } else if !line.trim().is_empty() && !line.trim_start().starts_with('#') {
            steps.push(Step { command: whole(line, &mut lines)?, ..Step::default() });
        }
    }
    Ok(steps)
}

/// Reads the whole command that begins with the line `first`, including continuation lines and a here-document.
fn whole(first: &str, lines: &mut std::str::Lines<'_>) -> anyhow::Result<String> {
    let mut command = first.to_owned();
    let mut go_on = |command: &mut String| {
        let line = lines.next().with_context(|| format!("{first:?} has no end"))?;
        command.extend(["\n", line]);
        anyhow::Ok(line)
    };
    while command.ends_with('\\') {
        go_on(&mut command)?;
    }
    let behind = command.split_once("<<").map(|(_, behind)| behind);
    let end = behind.filter(|it| !it.starts_with('<')).and_then(|it| it.split_whitespace().next());
    if let Some(end) = end.map(|word| word.trim_matches(['\'', '"']).to_owned()) {
        while go_on(&mut command)? != end {}
    }
    Ok(command)
}

impl Step {
    /// Checks an execution's status and output against the expectations.
    pub fn judge(&self, succeeded: bool, printed: &str) -> anyhow::Result<()> {
        ensure!(succeeded || self.fails, "it fails:\n{printed}");
        ensure!(!succeeded || !self.fails, "it does not fail:\n{printed}");
        for promise in &self.prints {
            let is_kept = printed.lines().any(|line| fits(&squeezed(promise), &squeezed(line)));
            ensure!(is_kept, "it does not print {promise:?}, but:\n{printed}");
        }
        Ok(())
    }
}

fn squeezed(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn fits(promise: &str, line: &str) -> bool {
    let Some((start, rest)) = promise.split_once('…') else { return promise == line };
    line.strip_prefix(start).is_some_and(|line| {
        (0..=line.len()).filter_map(|at| line.get(at..)).any(|end| fits(rest, end))
    })
}
