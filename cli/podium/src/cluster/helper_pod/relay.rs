//! Connects this program's standard streams to a process in a pod, as `kubectl exec -it` and `kubectl attach` do.

use std::io::{self, Write as _};

use anyhow::{Context as _, bail};
use podium_client::https::Session;
use podium_types::object::{list_at, text};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use serde_json::{Value, json};
use tungstenite::{Message, WebSocket};

use super::exec::{self, CLOSE, Input, STATUS, STDERR, STDIN, STDOUT};
use crate::connect::Api;

const RESIZE: u8 = 4;
/// Input is checked after this many messages, so that Ctrl-C gets through while a process floods its terminal.
const MESSAGES_MAX: usize = 64;
const READ_BYTES: usize = 64 << 10;
/// How soon a new window size is noticed.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

#[derive(Clone, Copy)]
pub(crate) struct Streams {
    pub(crate) has_input: bool,
    pub(crate) has_terminal: bool,
}

pub(crate) struct Relay {
    socket: WebSocket<Session>,
    streams: Streams,
    /// The last size that was sent, in columns and rows.
    window: Option<(u16, u16)>,
    pub(crate) has_received_output: bool,
}

/// Keeps the terminal from interpreting keys until it is dropped.
struct RawMode(Termios);

impl Relay {
    /// `path` is that of an exec or attach request, with a query.
    pub(crate) fn open(api: &Api, path: &str, streams: Streams) -> anyhow::Result<Self> {
        let Streams { has_input, has_terminal } = streams;
        let path = format!(
            "{path}&stdin={has_input}&stdout=true&stderr={}&tty={has_terminal}",
            !has_terminal
        );
        let socket = exec::open(api, &path, Input::Closed)?;
        socket.get_ref().socket().set_nonblocking(true)?;
        Ok(Self { socket, streams, window: None, has_received_output: false })
    }

    /// Returns the exit code of the process.
    pub(crate) fn run(&mut self) -> anyhow::Result<i32> {
        let is_interactive = self.streams.has_terminal && self.streams.has_input;
        let _raw_mode = is_interactive.then(RawMode::enter).flatten();
        loop {
            self.send_window_size();
            // After any other error, the next read returns the exit code or the cause.
            let is_blocked = self.socket.flush().is_err_and(|error| would_block(&error));
            if let Some(code) = self.receive()? {
                return Ok(code);
            }
            if self.wait(is_blocked, &POLL_TIMEOUT)? {
                self.send_input()?;
            }
        }
    }

    /// Waits until a stream is ready, and returns whether there is input to send. Input waits while the socket is full.
    fn wait(&self, is_blocked: bool, timeout: &Timespec) -> io::Result<bool> {
        let socket_events = if is_blocked { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        let stdin = io::stdin();
        let mut watched = vec![PollFd::new(self.socket.get_ref().socket(), socket_events)];
        if self.streams.has_input && !is_blocked {
            watched.push(PollFd::new(&stdin, PollFlags::IN));
        }
        match poll(&mut watched, Some(timeout)) {
            Ok(_) | Err(Errno::INTR) => {
                Ok(watched.get(1).is_some_and(|input| !input.revents().is_empty()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Prints what has arrived, and returns the exit code if that has.
    fn receive(&mut self) -> anyhow::Result<Option<i32>> {
        for count in 1.. {
            let frame = match self.socket.read() {
                Ok(Message::Binary(frame)) => frame,
                Ok(_) => continue,
                Err(error) if would_block(&error) => break,
                Err(error) => {
                    return Err(error).context("the connection ended before the command did");
                }
            };
            match frame.split_first().filter(|(_, data)| !data.is_empty()) {
                Some((&STDOUT, data)) => {
                    io::stdout().write_all(data)?;
                    io::stdout().flush()?;
                }
                Some((&STDERR, data)) => io::stderr().write_all(data)?,
                Some((&STATUS, data)) => {
                    return read_exit_code(&serde_json::from_slice(data)?).map(Some);
                }
                _ => continue,
            }
            self.has_received_output = true;
            if count % MESSAGES_MAX == 0
                && self.socket.flush().is_ok()
                && self.wait(false, &Timespec::default())?
            {
                self.send_input()?;
            }
        }
        Ok(None)
    }

    fn send_input(&mut self) -> anyhow::Result<()> {
        let mut frame = vec![STDIN; 1 + READ_BYTES];
        let length =
            rustix::io::read(io::stdin(), &mut frame[1..]).context("cannot read standard input")?;
        frame.truncate(1 + length);
        if length == 0 {
            self.streams.has_input = false;
            frame = vec![CLOSE, STDIN];
        }
        self.queue(frame);
        Ok(())
    }

    fn send_window_size(&mut self) {
        let size = tcgetwinsize(io::stdout()).ok().filter(|_| self.streams.has_terminal);
        let Some((columns, rows)) = size.map(|size| (size.ws_col, size.ws_row)) else { return };
        if self.window.replace((columns, rows)) != Some((columns, rows)) {
            let size = json!({"Width": columns, "Height": rows}).to_string();
            self.queue([&[RESIZE], size.as_bytes()].concat());
        }
    }

    fn queue(&mut self, frame: Vec<u8>) {
        // A full socket leaves the frame queued. After any other error, the next read returns the exit code or the cause.
        drop(self.socket.write(Message::binary(frame)));
    }
}

fn would_block(error: &tungstenite::Error) -> bool {
    matches!(error, tungstenite::Error::Io(cause) if cause.kind() == io::ErrorKind::WouldBlock)
}

fn read_exit_code(status: &Value) -> anyhow::Result<i32> {
    if status["status"] == "Success" {
        return Ok(0);
    }
    let mut causes = list_at(status, &["details", "causes"]).iter();
    let Some(cause) = causes.find(|cause| cause["reason"] == "ExitCode") else {
        bail!("{}", text(status, "message"));
    };
    text(cause, "message").parse().context("the exit code is not a number")
}

impl RawMode {
    /// Returns `None` if the input is no terminal.
    fn enter() -> Option<Self> {
        let saved = tcgetattr(io::stdin()).ok()?;
        let mut raw = saved.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).ok()?;
        Some(Self(saved))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // It fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
