//! gRPC server for unary calls on a Unix socket.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::header::HeaderValue;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{UnixListener, UnixStream};

use crate::authority;
use crate::wire::{self, GrpcError, MESSAGE_BYTES_MAX, transport};

/// A function from a method's path and its request message to the response message. It must not block.
pub type Handler = Arc<dyn Fn(&str, &[u8]) -> Result<Bytes, GrpcError> + Send + Sync>;

/// `accept` fails when file descriptors run out, and an immediate retry would spin.
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// Creates a socket that only its owner can use, and serves it in the background.
pub fn serve(socket: &Path, handler: Handler) -> io::Result<()> {
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    drop(tokio::spawn(serve_connection(stream, Arc::clone(&handler))));
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
            }
        }
    });
    Ok(())
}

async fn serve_connection(stream: UnixStream, handler: Handler) {
    let (from_client, to_client) = stream.into_split();
    let (filtered, to_server) = tokio::io::duplex(authority::FRAME_BYTES_MAX);
    let service = service_fn(move |request| respond(request, Arc::clone(&handler)));
    let stream = TokioIo::new(tokio::io::join(filtered, to_client));
    tokio::select! {
        _ = Builder::new(TokioExecutor::new()).serve_connection(stream, service) => {}
        _ = authority::replace(from_client, to_server) => {}
    }
}

async fn respond(
    request: Request<Incoming>,
    handler: Handler,
) -> Result<Response<impl Body<Data = Bytes, Error = Infallible>>, Infallible> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await;
    let result = body.map_err(transport).and_then(|body| {
        let message = wire::unframe(&mut body.to_bytes().into(), MESSAGE_BYTES_MAX)?;
        handler(head.uri.path(), &message.ok_or_else(|| transport("the request is truncated"))?)
    });
    let trailers = wire::trailers(result.as_ref().err());
    let body = Full::new(result.map(|message| wire::frame(&message)).unwrap_or_default());
    let mut response = Response::new(body.with_trailers(std::future::ready(Some(Ok(trailers)))));
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    Ok(response)
}
