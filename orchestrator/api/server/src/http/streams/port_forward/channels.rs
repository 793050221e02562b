//! Port forwarding over WebSocket channels. The port at index i uses channel 2i for data and 2i + 1 for errors.
//!
//! Each message starts with its channel. The first message on a channel is the port as two little-endian bytes.
//! Channels have no EOF: the socket closes after the last connection does.

use bytes::Bytes;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt as _, StreamExt as _, future};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use crate::http::streams::multiplex::{self, Input, Output, StreamChunk};
use crate::http::streams::websocket::{self, ChannelEncoding, ClientMessage, Socket};

use super::Target;

/// Length of the outgoing message queue.
const MESSAGES_WAITING: usize = 8;

/// Serves a client until it disconnects or all its connections close.
pub(super) async fn serve(
    socket: Socket,
    ports: &[u16],
    target: &Target,
    encoding: ChannelEncoding,
) {
    let (sink, stream) = socket.split();
    let (messages, waiting) = mpsc::channel(MESSAGES_WAITING);
    let mut inputs = Vec::with_capacity(ports.len());
    let mut connections = Vec::with_capacity(ports.len());
    // Each port has two channels: an even one for data, and the next for errors.
    for (data_channel, port) in (0_u32..).step_by(2).zip(ports) {
        let (chunks, input) = multiplex::input();
        let outputs = [data_channel, data_channel.saturating_add(1)].map(|stream| Output {
            stream,
            frames: messages.clone(),
            frame: message,
            _permit: None,
        });
        inputs.push(chunks);
        connections.push(forward(target, *port, input, outputs));
    }
    // The connections hold the other senders, so the queue closes with the last connection.
    drop(messages);
    tokio::select! {
        _ = future::join(future::join_all(connections), send(sink, waiting, encoding)) => {}
        () = forward_input(stream, &inputs, encoding) => {}
    }
}

async fn forward(target: &Target, port: u16, mut input: Input, [data, errors]: [Output; 2]) {
    for output in [&data, &errors] {
        if output.send(&port.to_le_bytes()).await.is_err() {
            return;
        }
    }
    target.forward(port, &mut input, &data, &errors).await;
}

fn message(channel: u32, bytes: &[u8], _: bool) -> Bytes {
    // There are at most 128 ports.
    [&[channel as u8], bytes].concat().into()
}

async fn send(
    mut sink: SplitSink<Socket, Message>,
    mut waiting: mpsc::Receiver<Bytes>,
    encoding: ChannelEncoding,
) {
    while let Some(message) = waiting.recv().await {
        if sink.send(encoding.write(message)).await.is_err() {
            return;
        }
    }
    websocket::close(sink).await;
}

/// Forwards the client's input until the client disconnects.
async fn forward_input(
    mut stream: SplitStream<Socket>,
    inputs: &[mpsc::Sender<StreamChunk>],
    encoding: ChannelEncoding,
) {
    while let Some(Ok(message)) = stream.next().await {
        let bytes = match message.into() {
            ClientMessage::Bytes(bytes) => bytes,
            ClientMessage::Nothing => continue,
            ClientMessage::End => return,
        };
        let Some((channel, bytes)) = encoding.read(&bytes) else { continue };
        // Clients do not send on error channels.
        if channel % 2 == 0
            && let Some(chunks) = inputs.get(usize::from(channel / 2))
        {
            // Sending fails only if the connection has closed.
            let _ = chunks.send(StreamChunk::Data(bytes)).await;
        }
    }
}
