//! A program's streams as channels of a WebSocket.
//!
//! Each message begins with its channel: 0 input, 1 output, 2 errors, 3 how it ended, 4 the size of the terminal; since v5 255 closes
//! the channel that its second byte names. At the end comes channel 3, then a close.

use bytes::{BufMut as _, BytesMut};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use crate::http::streams::multiplex::PIECE_BYTES;
use crate::http::streams::websocket::{self, ChannelEncoding, ClientMessage, Socket};
use crate::streams::{ExecRequest, ExecSession, Reader, TerminalSize, Writer};

use super::{ending, size_of};

/// The best first. Who names none speaks the first version.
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

fn message(letters: ChannelEncoding, channel: u8, bytes: &[u8]) -> Message {
    letters.write([&[channel], bytes].concat())
}

/// The channel that tells that it has begun: the first that the client reads, also if there is no program to be heard there. What comes
/// on that of the end is taken for one.
pub(super) fn first(wanted: &ExecRequest) -> u8 {
    match (wanted.stdout, wanted.stderr) {
        (true, _) => STDOUT,
        (false, true) => STDERR,
        (false, false) => ERROR,
    }
}

/// Moves bytes both ways until the program has ended, or the client is gone.
pub(super) async fn carry(socket: Socket, session: ExecSession, first: u8, protocol: &'static str) {
    let letters = ChannelEncoding::of(protocol);
    let (mut sink, stream) = socket.split();
    let ExecSession { stdin, stdout, stderr, resize, exit } = session;
    let output = async move {
        // Says that it has begun, which clients of Kubernetes may wait for.
        sink.send(message(letters, first, b"")).await.ok()?;
        let mut sink = send_output(sink, letters, stdout, stderr).await?;
        if let Some(ended) = ending(exit.await, protocol) {
            sink.send(message(letters, ERROR, ended.as_bytes())).await.ok()?;
        }
        websocket::close(sink).await;
        Some(())
    };
    tokio::select! {
        biased;
        _ = output => {}
        () = take_input(stream, letters, stdin, resize) => {}
    }
}

/// Sends both outputs until they end; `None` if the client is gone.
async fn send_output(
    mut sink: SplitSink<Socket, Message>,
    letters: ChannelEncoding,
    mut stdout: Option<Reader>,
    mut stderr: Option<Reader>,
) -> Option<SplitSink<Socket, Message>> {
    let (mut out, mut err) = (BytesMut::new(), BytesMut::new());
    while stdout.is_some() || stderr.is_some() {
        let (channel, buffer, ended) = tokio::select! {
            ended = piece(&mut stdout, &mut out) => (STDOUT, &mut out, ended),
            ended = piece(&mut stderr, &mut err) => (STDERR, &mut err, ended),
        };
        if ended {
            *(if channel == STDOUT { &mut stdout } else { &mut stderr }) = None;
            continue;
        }
        let piece = message(letters, channel, buffer);
        buffer.clear();
        sink.send(piece).await.ok()?;
    }
    Some(sink)
}

/// Reads the next piece into the empty buffer; true at the end. Never returns for a reader that is not there.
async fn piece(reader: &mut Option<Reader>, buffer: &mut BytesMut) -> bool {
    let Some(reader) = reader else { return std::future::pending().await };
    buffer.reserve(PIECE_BYTES);
    // A terminal whose program has ended gives an error instead of an end.
    reader.read_buf(&mut buffer.limit(PIECE_BYTES)).await.unwrap_or_default() == 0
}

/// Passes on what the client sends, until it is gone. The end of its input does not end the program.
async fn take_input(
    mut stream: SplitStream<Socket>,
    letters: ChannelEncoding,
    mut stdin: Option<Writer>,
    resize: Option<mpsc::UnboundedSender<TerminalSize>>,
) {
    while let Some(Ok(message)) = stream.next().await {
        let bytes = match message.into() {
            ClientMessage::Bytes(bytes) => bytes,
            ClientMessage::Nothing => continue,
            ClientMessage::End => return,
        };
        match letters.read(&bytes) {
            Some((STDIN, data)) => write(&mut stdin, &data).await,
            Some((RESIZE, size)) => {
                if let (Some(resize), Some(size)) = (&resize, size_of(&size)) {
                    // Without a receiver the program has ended.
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
            // The program does not read any more.
            *stdin = None;
        }
    }
}
