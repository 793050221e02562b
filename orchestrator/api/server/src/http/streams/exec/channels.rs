//! Exec and attach over WebSocket (`channel.k8s.io`).
//!
//! Each message starts with its channel: 0 stdin, 1 stdout, 2 stderr, 3 exit status, 4 terminal resize. Since v5, 255
//! closes the channel given in the second byte. A session ends with channel 3 and a close frame.

use bytes::{BufMut as _, BytesMut};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use crate::http::streams::multiplex::CHUNK_BYTES;
use crate::http::streams::websocket::{self, ChannelEncoding, ClientMessage, Socket};
use crate::streams::{ExecRequest, ExecSession, Reader, TerminalSize, Writer};

use super::{format_exit, parse_size};

/// Subprotocols in order of preference. A client that names none gets v1.
pub(super) const PROTOCOLS: [&str; 6] = [
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
    "",
];

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

fn message(encoding: ChannelEncoding, channel: u8, bytes: &[u8]) -> Message {
    encoding.write([&[channel], bytes].concat())
}

/// Returns the channel on which to send the initial empty message: the first channel that the client reads, even if no
/// process started. Clients treat any message on the status channel as the process's exit.
pub(super) fn select_first_channel(options: &ExecRequest) -> u8 {
    match (options.stdout, options.stderr) {
        (true, _) => STDOUT,
        (false, true) => STDERR,
        (false, false) => ERROR,
    }
}

/// Copies data in both directions until the process exits or the client disconnects.
pub(super) async fn relay(
    socket: Socket,
    session: ExecSession,
    first_channel: u8,
    protocol: &'static str,
) {
    let encoding = ChannelEncoding::for_protocol(protocol);
    let (mut sink, stream) = socket.split();
    let ExecSession { stdin, stdout, stderr, resize, exit } = session;
    let output = async move {
        // Kubernetes clients may wait for this initial message.
        sink.send(message(encoding, first_channel, b"")).await.ok()?;
        let mut sink = send_output(sink, encoding, stdout, stderr).await?;
        if let Some(status) = format_exit(exit.await, protocol) {
            sink.send(message(encoding, ERROR, status.as_bytes())).await.ok()?;
        }
        websocket::close(sink).await;
        Some(())
    };
    tokio::select! {
        biased;
        _ = output => {}
        () = forward_input(stream, encoding, stdin, resize) => {}
    }
}

/// Sends stdout and stderr until EOF. Returns `None` if the client disconnects.
async fn send_output(
    mut sink: SplitSink<Socket, Message>,
    encoding: ChannelEncoding,
    mut stdout: Option<Reader>,
    mut stderr: Option<Reader>,
) -> Option<SplitSink<Socket, Message>> {
    let mut out = BytesMut::new();
    let mut err = BytesMut::new();
    while stdout.is_some() || stderr.is_some() {
        let (channel, buffer, is_eof) = tokio::select! {
            is_eof = read_chunk(&mut stdout, &mut out) => (STDOUT, &mut out, is_eof),
            is_eof = read_chunk(&mut stderr, &mut err) => (STDERR, &mut err, is_eof),
        };
        if is_eof {
            *(if channel == STDOUT { &mut stdout } else { &mut stderr }) = None;
            continue;
        }
        let framed = message(encoding, channel, buffer);
        buffer.clear();
        sink.send(framed).await.ok()?;
    }
    Some(sink)
}

/// Reads a chunk into `buffer`, which must be empty, and returns true at EOF. Never completes if `reader` is `None`.
async fn read_chunk(reader: &mut Option<Reader>, buffer: &mut BytesMut) -> bool {
    let Some(reader) = reader else { return std::future::pending().await };
    buffer.reserve(CHUNK_BYTES);
    // A PTY returns an error instead of EOF after its process exits.
    reader.read_buf(&mut buffer.limit(CHUNK_BYTES)).await.unwrap_or_default() == 0
}

/// Forwards the client's input until the client disconnects. Closing stdin does not terminate the process.
async fn forward_input(
    mut stream: SplitStream<Socket>,
    encoding: ChannelEncoding,
    mut stdin: Option<Writer>,
    resize: Option<mpsc::UnboundedSender<TerminalSize>>,
) {
    while let Some(Ok(message)) = stream.next().await {
        let bytes = match message.into() {
            ClientMessage::Bytes(bytes) => bytes,
            ClientMessage::Nothing => continue,
            ClientMessage::End => return,
        };
        match encoding.read(&bytes) {
            Some((STDIN, data)) => write(&mut stdin, &data).await,
            Some((RESIZE, size)) => {
                if let (Some(resize), Some(size)) = (&resize, parse_size(&size)) {
                    // Sending fails only if the process has exited.
                    let _ = resize.send(size);
                }
            }
            Some((CLOSE, closed)) if closed.first() == Some(&STDIN) => {
                if let Some(mut stdin) = stdin.take() {
                    let _ = stdin.shutdown().await;
                }
            }
            Some(_) | None => {}
        }
    }
}

async fn write(stdin: &mut Option<Writer>, data: &[u8]) {
    if let Some(writer) = stdin {
        let written = async {
            writer.write_all(data).await?;
            writer.flush().await
        };
        if written.await.is_err() {
            // The process closed its stdin.
            *stdin = None;
        }
    }
}
