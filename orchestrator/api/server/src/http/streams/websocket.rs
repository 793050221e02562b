//! WebSocket upgrade and helpers (RFC 6455).

mod channel_encoding;

use bytes::{Bytes, BytesMut};
use futures::stream::SplitSink;
use futures::{SinkExt as _, Stream, StreamExt as _};
use http::header::{
    CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex, split};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

pub(super) use channel_encoding::ChannelEncoding;

use crate::http::response::{self, Reply};
use crate::status::Status;

use super::multiplex::{CHUNK_BYTES, LINGER};

/// Message size limit. Clients send at most 32 KiB at a time.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
const BUFFER_BYTES: usize = 16 * 1024;

/// A WebSocket with a client.
pub(in crate::http) type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Returns true if a comma-separated header contains `word`.
pub(super) fn has_word(headers: &HeaderMap, name: http::header::HeaderName, word: &str) -> bool {
    let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|item| item.trim().eq_ignore_ascii_case(word))
}

/// Whether a request asks for a WebSocket.
pub(in crate::http) fn is_requested(headers: &HeaderMap) -> bool {
    has_word(headers, UPGRADE, "websocket") && has_word(headers, CONNECTION, "upgrade")
}

/// Returns the client's subprotocols in its order of preference.
fn offered(headers: &HeaderMap) -> Vec<&str> {
    let texts =
        headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).map(str::trim).collect()
}

/// Negotiates a subprotocol and returns the response and a future of the socket. An empty name in `supported` matches
/// clients that offer none.
///
/// # Errors
/// 400 if the request is not a WebSocket upgrade or offers no supported subprotocol.
pub(in crate::http) fn upgrade<B>(
    mut request: Request<B>,
    supported: &[&'static str],
) -> Result<
    (Reply, &'static str, impl Future<Output = hyper::Result<Socket>> + Send + use<B>),
    Status,
> {
    let headers = request.headers();
    let key = match headers.get(SEC_WEBSOCKET_KEY) {
        Some(key) if is_requested(headers) => key,
        _ => return Err(Status::bad_request("Upgrade request required")),
    };
    let mut offered = offered(headers);
    if offered.is_empty() {
        offered.push("");
    }
    let Some(protocol) = supported.iter().find(|name| offered.contains(name)) else {
        let message =
            format!("none of the WebSocket protocols {offered:?} is supported, only {supported:?}");
        return Err(Status::bad_request(message));
    };
    let mut reply = response::empty(StatusCode::SWITCHING_PROTOCOLS.as_u16());
    let reply_headers = reply.headers_mut();
    reply_headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    reply_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    if !protocol.is_empty() {
        reply_headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocol));
    }
    let accept =
        HeaderValue::from_str(&derive_accept_key(key.as_bytes())).map_err(Status::internal)?;
    reply_headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    let upgrade = hyper::upgrade::on(&mut request);
    let socket = async move {
        let upgraded = TokioIo::new(upgrade.await?);
        let config = WebSocketConfig::default()
            .max_message_size(Some(MESSAGE_BYTES_MAX))
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .read_buffer_size(BUFFER_BYTES)
            .write_buffer_size(0);
        Ok(WebSocketStream::from_raw_socket(upgraded, Role::Server, Some(config)).await)
    };
    Ok((reply, protocol, socket))
}

/// A received message.
pub(super) enum ClientMessage {
    Bytes(Bytes),
    /// A control message. The library replies to pings.
    Nothing,
    /// A close frame.
    End,
}

impl From<Message> for ClientMessage {
    /// Treats text messages as bytes, because some clients send stdin that way.
    fn from(message: Message) -> Self {
        match message {
            Message::Binary(bytes) => Self::Bytes(bytes),
            Message::Text(text) => Self::Bytes(text.into()),
            Message::Close(_) => Self::End,
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Self::Nothing,
        }
    }
}

/// Sends all messages, or stops when the client disconnects. Client input is ignored.
pub(in crate::http) async fn send_all(socket: Socket, messages: impl Stream<Item = Message>) {
    let (mut sink, mut received) = socket.split();
    let write = async {
        let mut messages = Box::pin(messages);
        while let Some(message) = messages.next().await {
            if sink.send(message).await.is_err() {
                return;
            }
        }
        drop(messages);
        close(sink).await;
    };
    // Keep reading, to detect a disconnect while idle.
    let drain = async { while let Some(Ok(_)) = received.next().await {} };
    tokio::select! {
        () = write => {}
        () = drain => {}
    }
}

/// Starts the closing handshake, and keeps the connection open for [`LINGER`]. The caller must keep reading the socket
/// meanwhile, and drop this future when the client closes.
pub(in crate::http) async fn close(mut sink: SplitSink<Socket, Message>) {
    let close = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    if sink.send(Message::Close(Some(close))).await.is_ok() {
        tokio::time::sleep(LINGER).await;
    }
}

/// Adapts a socket's binary messages to a byte stream. Skips empty messages, which kubectl sends.
pub(in crate::http) fn joined(socket: Socket) -> DuplexStream {
    let (socket_end, caller_end) = duplex(2 * CHUNK_BYTES);
    podium_tasks::spawn(async move {
        let (mut sink, mut messages) = socket.split();
        let (mut reader, mut writer) = split(socket_end);
        let receive = async {
            while let Some(Ok(message)) = messages.next().await {
                match message.into() {
                    ClientMessage::Bytes(bytes) if writer.write_all(&bytes).await.is_err() => {
                        return;
                    }
                    ClientMessage::End => return,
                    ClientMessage::Bytes(_) | ClientMessage::Nothing => {}
                }
            }
        };
        let send = async {
            let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
            while reader.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
                if sink.send(Message::Binary(buffer.split().freeze())).await.is_err() {
                    return;
                }
                buffer.reserve(CHUNK_BYTES);
            }
            close(sink).await;
        };
        tokio::select! {
            () = receive => {}
            () = send => {}
        }
    });
    caller_end
}
