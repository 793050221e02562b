//! Minimal plaintext gRPC client, for the peers.

use anyhow::ensure;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_types::protobuf::{Fields, WireValue};
use tokio::io::{AsyncRead, AsyncWrite};

pub(crate) type Sender = SendRequest<Full<Bytes>>;

pub(crate) async fn connect(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> anyhow::Result<Sender> {
    let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Makes an uncompressed unary gRPC call.
pub(crate) async fn call(
    sender: &mut Sender,
    method: &str,
    message: &[u8],
) -> anyhow::Result<Bytes> {
    let mut framed = vec![0];
    framed.extend_from_slice(&(message.len() as u32).to_be_bytes());
    framed.extend_from_slice(message);
    let request = http::Request::post(format!("http://127.0.0.1/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from(framed)))?;
    sender.ready().await?;
    let response = sender.send_request(request).await?;
    let (head, body) = response.into_parts();
    let body = body.collect().await?;
    let trailers = body.trailers().unwrap_or(&head.headers);
    ensure!(
        trailers.get("grpc-status").is_some_and(|status| status == "0"),
        "{method}: {trailers:?}"
    );
    let mut framed = body.to_bytes();
    ensure!(framed.len() >= 5, "{method}: empty response");
    Ok(framed.split_off(5))
}

pub(crate) fn field(message: &[u8], number: u32) -> Option<WireValue<'_>> {
    Fields::new(message).flatten().find(|it| it.0 == number).map(|it| it.1)
}
