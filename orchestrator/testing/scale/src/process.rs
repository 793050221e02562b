//! Child processes of `podium-scale`. Each re-executes this binary and exchanges JSON lines over stdin and stdout.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A child process, killed on drop.
pub(crate) struct Process {
    role: &'static str,
    child: Child,
    answers: Receiver<String>,
    patience: Duration,
}

impl Process {
    /// Starts a child with `role` as its only argument.
    pub(crate) fn start(role: &'static str, patience: Duration) -> anyhow::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg(role)
            .envs([podium_init::heap::SETTINGS])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("start a process: {role}"))?;
        let output = BufReader::new(child.stdout.take().context("its output")?);
        let (answer, answers) = mpsc::channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|it| answer.send(it))
        });
        Ok(Self { role, child, answers, patience })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a command and waits for its response.
    pub(crate) fn ask<A: DeserializeOwned>(&self, order: &impl Serialize) -> anyhow::Result<A> {
        let (role, mut line) = (self.role, serde_json::to_vec(order)?);
        line.push(b'\n');
        let mut input = self.child.stdin.as_ref().context("its input")?;
        input.write_all(&line).with_context(|| format!("{role}: the process has ended"))?;
        let answer = self.answers.recv_timeout(self.patience);
        let answer = answer.with_context(|| format!("{role}: the process does not answer"))?;
        serde_json::from_str::<Result<A, String>>(&answer)?.map_err(|why| anyhow!("{role}: {why}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The child's command loop. The first command creates the state, and EOF ends the process.
pub(crate) fn obey<First: DeserializeOwned, Order: DeserializeOwned, State>(
    begin: impl FnOnce(First) -> anyhow::Result<(State, Value)>,
    carry_out: impl Fn(&mut State, Order) -> anyhow::Result<Value>,
) -> anyhow::Result<()> {
    let answer = |answer: anyhow::Result<Value>| {
        let answer = answer.map_err(|error| format!("{error:#}"));
        anyhow::Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(&answer)?)?)
    };
    let mut lines = std::io::stdin().lines();
    let (mut state, first) = begin(serde_json::from_str(&lines.next().context("no order")??)?)?;
    answer(Ok(first))?;
    for line in lines {
        answer(carry_out(&mut state, serde_json::from_str(&line?)?))?;
    }
    // Exit without joining threads.
    std::process::exit(0)
}
