//! Minimal gRPC client: one unary call per connection, as specified in "gRPC over HTTP2".

use std::error::Error;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{HeaderMap, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_types::protobuf::Message;
use tokio::io::{AsyncRead, AsyncWrite};

/// The status code for a method that the server does not implement.
pub(crate) const UNIMPLEMENTED: u8 = 12;

/// gRPC status names, indexed by code.
const STATUSES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Maximum length kept of a server's error message, which is copied into Events and statuses.
const MESSAGE_BYTES_MAX: usize = 700;

/// Size of the message prefix: compression flag and length.
const HEAD_BYTES: usize = 5;

/// A failed gRPC call.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GrpcError {
    /// The server returned an error status.
    #[error("rpc error: code = {} desc = {words}", STATUSES.get(usize::from(*code)).unwrap_or(&"Unknown"))]
    Status { code: u8, words: String },
    /// The response is not gRPC.
    #[error("response is not gRPC (HTTP status {0})")]
    NotGrpc(StatusCode),
    /// The connection failed or the response is too large.
    #[error("{0}")]
    Transport(Box<dyn Error + Send + Sync>),
}

fn transport(error: impl Into<Box<dyn Error + Send + Sync>>) -> GrpcError {
    GrpcError::Transport(error.into())
}

/// Calls the method at `url` and returns the response message. The caller enforces the timeout.
pub(crate) async fn call(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    url: &str,
    request: Message,
    response_bytes_max: usize,
) -> Result<Bytes, GrpcError> {
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(transport)?;
    // The connection task exits when the sender is dropped.
    tokio::spawn(connection);
    let message = request.into_bytes();
    let framed = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
    let request = hyper::Request::post(url)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from(framed)))
        .map_err(transport)?;
    let (head, body) = sender.send_request(request).await.map_err(transport)?.into_parts();
    let body = Limited::new(body, response_bytes_max).collect().await.map_err(transport)?;
    match status(body.trailers().unwrap_or(&head.headers)) {
        Some((0, _)) => {}
        Some((code, description)) => return Err(GrpcError::Status { code, words: description }),
        None => return Err(GrpcError::NotGrpc(head.status)),
    }
    let mut framed = body.to_bytes();
    if framed.len() < HEAD_BYTES || framed.first() != Some(&0) {
        return Err(GrpcError::NotGrpc(head.status));
    }
    Ok(framed.split_off(HEAD_BYTES))
}

fn status(headers: &HeaderMap) -> Option<(u8, String)> {
    let code = headers.get("grpc-status")?.to_str().ok()?.parse().ok()?;
    let description =
        headers.get("grpc-message").map(|description| unescape(description.as_bytes()));
    Some((code, description.unwrap_or_default()))
}

/// Percent-decodes and truncates a `grpc-message` value.
fn unescape(mut text: &[u8]) -> String {
    let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let mut plain = Vec::new();
    while let Some((first, rest)) = text.split_first().filter(|_| plain.len() < MESSAGE_BYTES_MAX) {
        let escaped = rest.split_at_checked(2).filter(|_| *first == b'%');
        let (next, rest) = escaped
            .and_then(|(digits, rest)| Some((byte(digits)?, rest)))
            .unwrap_or((*first, rest));
        plain.push(next);
        text = rest;
    }
    String::from_utf8_lossy(&plain).into_owned()
}

#[cfg(test)]
mod tests {
    use super::{MESSAGE_BYTES_MAX, unescape};

    #[test]
    fn grpc_error_message_is_decoded_and_truncated() {
        assert_eq!(unescape(b"disk%20%C3%A4%0A100%25 %zz %"), "disk ä\n100% %zz %");
        assert_eq!(unescape(&[b'x'; 4000]).len(), MESSAGE_BYTES_MAX);
    }
}
