//! Fake HTTPS webhook server on 127.0.0.1. Responds through a closure and records requests.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::{TlsAcceptor, rustls};

/// DNS name in the certificate, so that the server can back the Service `hook` in `default`.
pub const SERVICE_NAME: &str = "hook.default.svc";

/// A scripted response.
pub enum WebhookReply {
    Json(Value),
    /// A status and a body.
    Raw(u16, &'static str),
    /// A 302 to this URL.
    Redirect(String),
    /// A body of this size, without a declared length.
    Flood(usize),
    /// Responds only after [`Webhook::release`].
    Held(Value),
    /// Responds after a delay.
    Late(Duration, Value),
}

impl From<Value> for WebhookReply {
    fn from(body: Value) -> Self {
        Self::Json(body)
    }
}

/// A running webhook server, stopped on drop.
pub struct Webhook {
    pub port: u16,
    /// The server's CA, in PEM.
    pub authority: String,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    answer: Box<dyn Fn(&Value) -> WebhookReply + Send + Sync>,
    requests: watch::Sender<Vec<Value>>,
    released: watch::Sender<bool>,
    connections: Mutex<JoinSet<()>>,
    accepted: AtomicUsize,
    flooded_bytes: AtomicUsize,
}

impl Webhook {
    /// Starts a server with a CA-signed certificate. `answer` receives the request body, or null if it is not JSON.
    pub async fn start<A: Into<WebhookReply>>(
        answer: impl Fn(&Value) -> A + Send + Sync + 'static,
    ) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "of a webhook");
        let (signing, key) =
            (KeyPair::generate().expect("a key"), KeyPair::generate().expect("a key"));
        let authority = params.self_signed(&signing).expect("a certificate").pem();
        let shown = Self::names().signed_by(&key, &Issuer::new(params, signing));
        Self::with_certificate(&shown.expect("a certificate"), &key, authority, answer).await
    }

    /// Returns the server certificate's parameters.
    pub fn names() -> CertificateParams {
        CertificateParams::new(["127.0.0.1", SERVICE_NAME].map(str::to_owned)).expect("good names")
    }

    /// Starts a server with this certificate.
    pub async fn with_certificate<A: Into<WebhookReply>>(
        certificate: &rcgen::Certificate,
        key: &KeyPair,
        authority: String,
        answer: impl Fn(&Value) -> A + Send + Sync + 'static,
    ) -> Self {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.expect("a key")));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let shared = Arc::new(Shared {
            answer: Box::new(move |body| answer(body).into()),
            requests: watch::Sender::default(),
            released: watch::Sender::default(),
            connections: Mutex::default(),
            accepted: AtomicUsize::new(0),
            flooded_bytes: AtomicUsize::new(0),
        });
        let task = tokio::spawn(serve(listener, acceptor, Arc::clone(&shared)));
        Self { port, authority, shared, task }
    }

    /// Returns a `clientConfig` with the server's URL.
    pub fn client_config(&self) -> Value {
        let url = format!("https://127.0.0.1:{}/", self.port);
        json!({"url": url, "caBundle": STANDARD.encode(&self.authority)})
    }

    /// The bodies of all requests so far.
    pub fn requests(&self) -> Vec<Value> {
        self.shared.requests.borrow().clone()
    }

    pub fn calls(&self) -> usize {
        self.shared.requests.borrow().len()
    }

    /// Waits until the server has received `calls` requests.
    pub async fn called(&self, calls: usize) {
        let mut requests = self.shared.requests.subscribe();
        let enough = requests.wait_for(|requests| requests.len() >= calls);
        tokio::time::timeout(Duration::from_secs(60), enough)
            .await
            .expect("in time")
            .expect("open");
    }

    /// Returns the number of accepted connections.
    pub fn connections(&self) -> usize {
        self.shared.accepted.load(Ordering::Relaxed)
    }

    /// Returns the bytes sent in oversized responses.
    pub fn flooded_bytes(&self) -> usize {
        self.shared.flooded_bytes.load(Ordering::Relaxed)
    }

    /// Releases all held responses.
    pub fn release(&self) {
        self.shared.released.send_replace(true);
    }

    /// Closes all open connections.
    pub fn hang_up(&self) {
        self.shared.connections.lock().expect("no panic").abort_all();
    }
}

impl Drop for Webhook {
    fn drop(&mut self) {
        self.task.abort();
        self.hang_up();
    }
}

async fn serve(listener: TcpListener, acceptor: TlsAcceptor, shared: Arc<Shared>) {
    while let Ok((stream, _)) = listener.accept().await {
        shared.accepted.fetch_add(1, Ordering::Relaxed);
        stream.set_nodelay(true).expect("a socket");
        let (acceptor, own) = (acceptor.clone(), Arc::clone(&shared));
        shared.connections.lock().expect("no panic").spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let service = hyper::service::service_fn(|request| answer(Arc::clone(&own), request));
            let http = hyper::server::conn::http1::Builder::new();
            let _ = http.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

async fn answer(shared: Arc<Shared>, request: Request<Incoming>) -> hyper::Result<Response<Body>> {
    const PART: &[u8] = &[b' '; 16 * 1024];
    let body = request.into_body().collect().await?.to_bytes();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let answer = (shared.answer)(&body);
    shared.requests.send_modify(|requests| requests.push(body));
    let whole = |text: String| stream::iter([Bytes::from(text)]).boxed();
    let mut response = Response::builder();
    let (status, parts) = match answer {
        WebhookReply::Redirect(url) => {
            response = response.header("location", url);
            (302, whole(String::new()))
        }
        WebhookReply::Json(body) => (200, whole(body.to_string())),
        WebhookReply::Raw(status, text) => (status, whole(text.to_owned())),
        WebhookReply::Held(body) => {
            let _ = shared.released.subscribe().wait_for(|released| *released).await;
            (200, whole(body.to_string()))
        }
        WebhookReply::Late(time, body) => {
            tokio::time::sleep(time).await;
            (200, whole(body.to_string()))
        }
        WebhookReply::Flood(bytes) => {
            let part = move |_| {
                shared.flooded_bytes.fetch_add(PART.len(), Ordering::Relaxed);
                Bytes::from_static(PART)
            };
            (200, stream::iter(0..bytes / PART.len()).map(part).boxed())
        }
    };
    let body = StreamBody::new(parts.map(|part| Ok(Frame::data(part))).boxed());
    Ok(response.status(status).body(body).expect("an answer"))
}
