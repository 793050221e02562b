//! Test backend that returns its name and the request. It adds a trailer for gRPC, echoes WebSockets, and never
//! responds to `/never`. `/verify` responds with the status in the header `verdict`. A request header `reply-NAME`
//! sets the response header `NAME`.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

/// The connections and requests received so far.
#[derive(Debug, Default)]
pub(crate) struct BackendStats {
    pub(crate) connections: usize,
    pub(crate) requests: Vec<String>,
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) fn start(
    name: &str,
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
) -> watch::Receiver<BackendStats> {
    let (name, (stats, told)) = (Arc::<str>::from(name), watch::channel(BackendStats::default()));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stats.send_modify(|stats| stats.connections += 1);
            stream.set_nodelay(true).expect("a socket");
            let (name, stats, tls) = (Arc::clone(&name), stats.clone(), tls.clone());
            tokio::spawn(async move {
                let stream: Box<dyn Stream> = match tls {
                    Some(tls) => Box::new(tls.accept(stream).await.ok()?),
                    None => Box::new(stream),
                };
                let service = hyper::service::service_fn(move |it| {
                    respond(Arc::clone(&name), stats.clone(), it)
                });
                let builder = auto::Builder::new(TokioExecutor::new());
                builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await.ok()
            });
        }
    });
    told
}

async fn respond(
    name: Arc<str>,
    stats: watch::Sender<BackendStats>,
    mut request: Request<Incoming>,
) -> hyper::Result<Response<BoxBody<Bytes, Infallible>>> {
    let mut response = Response::builder().header("backend", &*name).header("keep-alive", "max=9");
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(upgrade.await.ok()?));
            tokio::io::copy(&mut from, &mut to).await.ok()
        });
        response = response.status(StatusCode::SWITCHING_PROTOCOLS).header("upgrade", "websocket");
        return Ok(response.body(BoxBody::default()).expect("an answer"));
    }
    for (name, value) in request.headers() {
        if let Some(name) = name.as_str().strip_prefix("reply-") {
            response = response.header(name, value);
        }
    }
    if request.uri().path().starts_with("/verify") {
        let status =
            request.headers().get("verdict").map_or(&b"401"[..], |verdict| verdict.as_bytes());
        response = response.status(status).header("x-user", "verified");
    }
    if request.uri().path() == "/never" {
        std::future::pending::<()>().await;
    }
    let (head, body) = request.into_parts();
    let mut text = format!("{} {} {:?}\n", head.method, head.uri, head.version);
    for (name, value) in &head.headers {
        text += &format!("{name}: {}\n", value.to_str().expect("a text"));
    }
    text += &format!("\n{}", String::from_utf8_lossy(&body.collect().await?.to_bytes()));
    stats.send_modify(|stats| stats.requests.push(text.clone()));
    let body = Full::from(text);
    let body = if head.headers.get("content-type").is_some_and(|it| it == "application/grpc") {
        let trailers =
            HeaderMap::from_iter([(http::HeaderName::from_static("grpc-status"), 0.into())]);
        body.with_trailers(ready(Some(Ok(trailers)))).boxed()
    } else {
        body.boxed()
    };
    Ok(response.body(body).expect("an answer"))
}
