//! Long-running kubectl commands that listen locally: `port-forward` and `proxy`.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;

use crate::tools::Tool;

/// A kubectl process that has printed its listen address. It is killed on drop.
#[derive(Debug)]
pub struct ListeningCommand {
    child: Child,
    said: String,
}

impl ListeningCommand {
    /// Starts `kubectl port-forward` on a free local port.
    pub fn port_forward(
        kubectl: &Tool,
        namespace: &str,
        target: &str,
        port: u16,
    ) -> anyhow::Result<Self> {
        let port = format!(":{port}");
        Self::start(kubectl.command(&["--namespace", namespace, "port-forward", target, &port]))
    }

    /// Starts `kubectl proxy` with this listen flag: `--port=0` or a Unix socket.
    pub fn proxy(kubectl: &Tool, place: &str) -> anyhow::Result<Self> {
        Self::start(kubectl.command(&["proxy", place]))
    }

    fn start(mut command: Command) -> anyhow::Result<Self> {
        let child = command.stdout(Stdio::piped()).spawn()?;
        let mut listening = Self { child, said: String::new() };
        // Keep stdout open, because kubectl logs each connection to it.
        let output = listening.child.stdout.as_mut().context("no output")?;
        BufReader::new(output).read_line(&mut listening.said)?;
        Ok(listening)
    }

    /// Parses the address from "Forwarding from 127.0.0.1:PORT -> 8080" or "Starting to serve on 127.0.0.1:PORT".
    pub fn address(&self) -> anyhow::Result<SocketAddr> {
        let words = self.said.split_whitespace();
        let address = words.filter_map(|word| word.parse().ok()).next();
        address.with_context(|| format!("kubectl printed no listen address: {:?}", self.said))
    }
}

impl Drop for ListeningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
