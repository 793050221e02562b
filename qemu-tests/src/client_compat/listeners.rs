//! Commands of kubectl that go on until they are ended: they listen, and lead whoever connects into the cluster.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;

use crate::tools::Tool;

/// A command that has said where it listens. Dropping it ends it.
#[derive(Debug)]
pub struct ListeningCommand {
    child: Child,
    said: String,
}

impl ListeningCommand {
    /// `kubectl port-forward` from some port of this machine.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn port_forward(
        kubectl: &Tool,
        namespace: &str,
        target: &str,
        port: u16,
    ) -> anyhow::Result<Self> {
        let port = format!(":{port}");
        Self::start(kubectl.command(&["--namespace", namespace, "port-forward", target, &port]))
    }

    /// `kubectl proxy` at this place: `--port=0`, or a socket.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn proxy(kubectl: &Tool, place: &str) -> anyhow::Result<Self> {
        Self::start(kubectl.command(&["proxy", place]))
    }

    fn start(mut command: Command) -> anyhow::Result<Self> {
        let child = command.stdout(Stdio::piped()).spawn()?;
        let mut listening = Self { child, said: String::new() };
        // It stays open: kubectl says on it who comes.
        let output = listening.child.stdout.as_mut().context("no output")?;
        BufReader::new(output).read_line(&mut listening.said)?;
        Ok(listening)
    }

    /// Where it listens: "Forwarding from 127.0.0.1:PORT -> 8080", "Starting to serve on 127.0.0.1:PORT".
    ///
    /// # Errors
    /// It does not say so.
    pub fn address(&self) -> anyhow::Result<SocketAddr> {
        let words = self.said.split_whitespace();
        let address = words.filter_map(|word| word.parse().ok()).next();
        address.with_context(|| format!("it does not listen: {:?}", self.said))
    }
}

impl Drop for ListeningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
