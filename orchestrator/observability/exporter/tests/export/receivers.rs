//! Test receivers on loopback that pass each request to the test.

use std::convert::Infallible;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use crate::with_timeout;

/// A request that waits for the test to choose its response status.
pub(crate) struct ReceivedRequest {
    pub(crate) head: Parts,
    pub(crate) body: Value,
    status: oneshot::Sender<u16>,
}

pub(crate) struct Otlp {
    pub(crate) port: u16,
    posted: mpsc::UnboundedReceiver<ReceivedRequest>,
}

pub(crate) async fn listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    (listener, port)
}

/// Returns a TLS acceptor with a certificate for this name, and the matching `caBundle`.
pub(crate) fn tls(name: &str) -> (TlsAcceptor, String) {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().expect("versions");
    let config = config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key);
    (Arc::new(config.expect("its key")).into(), STANDARD.encode(made.cert.pem()))
}

impl Otlp {
    pub(crate) async fn start(tls: Option<TlsAcceptor>) -> Self {
        let ((listener, port), (post, posted)) = (listener().await, mpsc::unbounded_channel());
        let service = service_fn(move |request| take(request, post.clone()));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (http, service) = (hyper::server::conn::http1::Builder::new(), service.clone());
                match &tls {
                    None => {
                        tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
                    }
                    Some(tls) => {
                        let Ok(stream) = tls.accept(stream).await else { continue };
                        tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
                    }
                }
            }
        });
        Self { port, posted }
    }

    pub(crate) async fn next(&mut self) -> ReceivedRequest {
        with_timeout(self.posted.recv()).await.expect("it listens")
    }

    /// Accepts batches until `count` lines have arrived.
    pub(crate) async fn take(&mut self, count: usize) -> Vec<String> {
        let mut all = Vec::new();
        while all.len() < count {
            all.extend(self.next().await.respond(200));
        }
        all
    }
}

impl ReceivedRequest {
    /// Responds with this status and returns the request's log lines.
    pub(crate) fn respond(self, status: u16) -> Vec<String> {
        let _ = self.status.send(status);
        let resources = self.body["resourceLogs"].as_array().into_iter().flatten();
        let records =
            resources.filter_map(|it| it["scopeLogs"][0]["logRecords"].as_array()).flatten();
        records.filter_map(|it| it["body"]["stringValue"].as_str()).map(str::to_owned).collect()
    }
}

async fn take(
    request: Request<Incoming>,
    post: mpsc::UnboundedSender<ReceivedRequest>,
) -> Result<Response<Empty<Bytes>>, Infallible> {
    let ((head, body), (status, answered)) = (request.into_parts(), oneshot::channel());
    let body = body.collect().await.expect("a body").to_bytes();
    assert!(body.len() < 1 << 20, "a batch of {} bytes", body.len());
    let _ = post.send(ReceivedRequest {
        head,
        body: serde_json::from_slice(&body).expect("JSON"),
        status,
    });
    let status = answered.await.unwrap_or(500);
    Ok(Response::builder().status(status).body(Empty::new()).expect("an answer"))
}
