//! Runs a command in a pod over a WebSocket, as `kubectl exec` does.

use std::io::{self, Read, Write};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{
    CONNECTION, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderValue};
use podium_client::https::Session;
use podium_types::object::text;
use serde_json::Value;
use tungstenite::protocol::Role;
use tungstenite::{Message, WebSocket};

use crate::connect::Api;
use crate::connect::api::{self, escaped};

pub(super) const STDIN: u8 = 0;
pub(super) const STDOUT: u8 = 1;
pub(super) const STDERR: u8 = 2;
pub(super) const STATUS: u8 = 3;
/// Closes the channel that the next byte names. Version 5 of the protocol added it.
pub(super) const CLOSE: u8 = 255;
const SILENCE_MAX: Duration = Duration::from_secs(600);
const STDERR_BYTES_MAX: usize = 4096;
const FRAME_BYTES: usize = 128 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    None,
    /// The command knows how much to read. This works with Kubernetes before 1.30 too.
    Counted,
    /// The input ends with [`Exec::finish_input`].
    Closed,
}

pub(crate) struct Exec {
    socket: WebSocket<Session>,
    stderr: Vec<u8>,
}

impl Exec {
    /// Opens the WebSocket, and starts a command in the pod's container `copy`.
    pub(crate) fn start(
        api: &Api,
        pod_path: &str,
        command: &[&str],
        input: Input,
    ) -> anyhow::Result<Self> {
        Self::start_in(api, pod_path, "copy", command, input)
    }

    pub(crate) fn start_in(
        api: &Api,
        pod_path: &str,
        container: &str,
        command: &[&str],
        input: Input,
    ) -> anyhow::Result<Self> {
        let has_input = input != Input::None;
        let command = format_command(command);
        let path = format!(
            "{pod_path}/exec?container={container}&stdin={has_input}&stdout=true&stderr=true{command}"
        );
        Ok(Self { socket: open(api, &path, input)?, stderr: Vec::new() })
    }

    /// Returns the next chunk of stdout, or `None` once the command has succeeded. A failed command, or a connection
    /// that ends without the exit status, is an error.
    pub(crate) fn read_output(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        loop {
            let Message::Binary(frame) =
                self.socket.read().context("the connection ended before the command did")?
            else {
                continue;
            };
            match frame.split_first().filter(|(_, data)| !data.is_empty()) {
                Some((&STDOUT, data)) => return Ok(Some(data.to_vec())),
                Some((&STDERR, data)) if self.stderr.len() < STDERR_BYTES_MAX && data != b"\n" => {
                    self.stderr.extend(data);
                }
                Some((&STATUS, data)) => {
                    let status: Value = serde_json::from_slice(data)?;
                    ensure!(
                        status["status"] == "Success",
                        "{} ({})",
                        String::from_utf8_lossy(&self.stderr).trim(),
                        text(&status, "message")
                    );
                    return Ok(None);
                }
                _ => {}
            }
        }
    }

    pub(crate) fn write_input(&mut self, data: &[u8]) -> anyhow::Result<()> {
        // If the command has exited, its own error says more.
        self.socket
            .send(Message::binary([&[STDIN], data].concat()))
            .or_else(|error| self.wait().and(Err(error.into())))
    }

    /// Returns the output.
    pub(crate) fn finish_input(mut self) -> anyhow::Result<String> {
        // The exit status tells whether a failure here matters.
        drop(self.socket.send(Message::binary(vec![CLOSE, STDIN])));
        self.wait()
    }

    /// Returns the rest of the output.
    pub(crate) fn wait(&mut self) -> anyhow::Result<String> {
        let mut output = Vec::new();
        while let Some(data) = self.read_output()? {
            output.extend(data);
        }
        Ok(String::from_utf8_lossy(&output).trim().to_owned())
    }
}

/// Returns the query parameters of a command.
pub(crate) fn format_command(command: &[impl AsRef<str>]) -> String {
    let parameters: Vec<String> =
        command.iter().map(|word| format!("&command={}", escaped(word.as_ref()))).collect();
    parameters.concat()
}

/// Opens the WebSocket of an exec or attach request.
pub(super) fn open(api: &Api, path: &str, input: Input) -> anyhow::Result<WebSocket<Session>> {
    let mut nonce = [0; 16];
    getrandom::fill(&mut nonce).ok().context("no random numbers")?;
    let key = STANDARD.encode(nonce);
    // Only version 5 of the protocol can close stdin.
    let protocol = if input == Input::Closed { "v5.channel.k8s.io" } else { "v4.channel.k8s.io" };
    let headers = HeaderMap::from_iter([
        (CONNECTION, HeaderValue::from_static("Upgrade")),
        (UPGRADE, HeaderValue::from_static("websocket")),
        (SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13")),
        (SEC_WEBSOCKET_KEY, HeaderValue::try_from(key)?),
        (SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocol)),
    ]);
    match api.begin("GET", path, headers, Some(SILENCE_MAX))?.upgrade()? {
        Ok(session) => Ok(WebSocket::from_raw_socket(session, Role::Client, None)),
        Err(response) => {
            api::text(&response)?;
            bail!("the API server did not open a WebSocket")
        }
    }
}

/// Writes to the command's input.
impl Write for Exec {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let frame = &data[..data.len().min(FRAME_BYTES)];
        self.write_input(frame).map_err(io::Error::other)?;
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A command's output as a stream. It ends only if the command has succeeded.
pub(crate) struct Output {
    exec: Exec,
    unread: io::Cursor<Vec<u8>>,
}

impl From<Exec> for Output {
    fn from(exec: Exec) -> Self {
        Self { exec, unread: io::Cursor::default() }
    }
}

impl Read for Output {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.position() == self.unread.get_ref().len() as u64 {
            let data = self.exec.read_output().map_err(io::Error::other)?;
            self.unread = io::Cursor::new(data.unwrap_or_default());
        }
        self.unread.read(buffer)
    }
}
