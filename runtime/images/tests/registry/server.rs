//! An in-process TLS registry with fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use futures::StreamExt as _;
use http_body_util::BodyExt as _;
use http_body_util::{Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use podium_images::Digest;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

type Body = UnsyncBoxBody<Bytes, std::io::Error>;

pub(crate) struct TestRegistry {
    pub(crate) address: SocketAddr,
    /// The CA of the registry's certificate.
    pub(crate) ca: String,
    pub(crate) state: Arc<State>,
}

#[derive(Default)]
pub(crate) struct State {
    content: Mutex<BTreeMap<String, Vec<u8>>>,
    requests: Mutex<Vec<String>>,
    /// Every `Authorization` header received.
    pub(crate) authorizations: Mutex<BTreeSet<String>>,
    pub(crate) behaviour: Mutex<Behaviour>,
}

/// Fault and authentication settings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Behaviour {
    /// Requires basic authentication with this `name:password`.
    pub(crate) basic: Option<String>,
    /// Requires a bearer token, and issues it for these credentials. An empty string issues tokens to anonymous
    /// clients.
    pub(crate) token_for: Option<String>,
    /// The number of blob downloads to interrupt halfway.
    pub(crate) break_off: u32,
    /// Ignores range requests.
    pub(crate) whole_only: bool,
    /// The number of requests to answer with 503.
    pub(crate) busy: u32,
    /// Answers everything with this status.
    pub(crate) always: Option<u16>,
    /// Answers the `busy` requests with 429 and this `Retry-After` instead of 503.
    pub(crate) retry_after: Option<&'static str>,
    /// Answers HEAD with this status and no digest.
    pub(crate) head_status: Option<u16>,
    /// Answers every HEAD with this digest.
    pub(crate) head_digest: Option<Digest>,
    /// Redirects authorized requests to the same path at this URL.
    pub(crate) redirect: Option<String>,
    /// Serves only requests with this query.
    pub(crate) query: Option<&'static str>,
}

#[derive(Clone, Default)]
pub(crate) struct TestImage {
    pub(crate) layers: Vec<Vec<u8>>,
    /// The diff IDs in the image configuration.
    pub(crate) diff_ids: Vec<String>,
    pub(crate) config: serde_json::Value,
}

impl TestImage {
    pub(crate) fn with_layer(mut self, plain: &[u8], packed: Vec<u8>) -> Self {
        self.diff_ids.push(Digest::of(plain).to_string());
        self.layers.push(packed);
        self
    }
}

impl TestRegistry {
    pub(crate) async fn start() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let mut authority = CertificateParams::default();
        // With equal CA names, a verifier would report a bad signature instead of an unknown issuer.
        authority.distinguished_name.push(
            rcgen::DnType::CommonName,
            format!("authority {}", COUNT.fetch_add(1, Ordering::Relaxed)),
        );
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority =
            CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let names =
            vec!["127.0.0.1".to_owned(), "localhost".to_owned(), "registry.test".to_owned()];
        let certificate =
            CertificateParams::new(names).unwrap().signed_by(&key, &authority).unwrap();
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State::default());
        tokio::spawn(serve(
            listener,
            TlsAcceptor::from(Arc::new(config)),
            Arc::clone(&state),
            address,
        ));
        Self { address, ca: authority.pem(), state }
    }

    pub(crate) fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    pub(crate) fn put(&self, path: &str, content: Vec<u8>) {
        self.state.content.lock().unwrap().insert(path.to_owned(), content);
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut Behaviour)) {
        change(&mut self.state.behaviour.lock().unwrap());
    }

    /// The paths requested since the last call.
    pub(crate) fn requests(&self) -> Vec<String> {
        std::mem::take(&mut *self.state.requests.lock().unwrap())
    }

    /// Publishes an image and returns its manifest.
    pub(crate) fn publish(&self, repository: &str, tag: &str, image: &TestImage) -> Vec<u8> {
        let config = json!({
            "os": "linux", "architecture": "amd64", "config": image.config,
            "rootfs": { "type": "layers", "diff_ids": image.diff_ids },
        });
        let config = serde_json::to_vec(&config).unwrap();
        let descriptor = |kind: &str, bytes: &[u8]| json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": Digest::of(bytes), "size": bytes.len() });
        let layers: Vec<_> =
            image.layers.iter().map(|layer| descriptor("layer.v1.tar+gzip", layer)).collect();
        let manifest = json!({ "schemaVersion": 2, "config": descriptor("config.v1+json", &config), "layers": layers });
        let manifest = serde_json::to_vec(&manifest).unwrap();
        for blob in image.layers.iter().chain([&config]) {
            self.put(&format!("/v2/{repository}/blobs/{}", Digest::of(blob)), blob.clone());
        }
        self.put(
            &format!("/v2/{repository}/manifests/{}", Digest::of(&manifest)),
            manifest.clone(),
        );
        self.put(&format!("/v2/{repository}/manifests/{tag}"), manifest.clone());
        manifest
    }
}

async fn serve(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    state: Arc<State>,
    address: SocketAddr,
) {
    loop {
        let Ok((stream, _)) = listener.accept().await else { return };
        stream.set_nodelay(true).unwrap();
        let (acceptor, state) = (acceptor.clone(), Arc::clone(&state));
        tokio::spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let service = service_fn(move |request| {
                let state = Arc::clone(&state);
                async move { Ok::<_, Infallible>(state.answer(&request, address)) }
            });
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

fn whole(status: u16, body: impl Into<Bytes>) -> Response<Body> {
    let body = Full::new(body.into()).map_err(|never| match never {}).boxed_unsync();
    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::from_u16(status).unwrap();
    response
}

fn with_header(status: u16, name: &'static str, value: &str) -> Response<Body> {
    let mut response = whole(status, "");
    response.headers_mut().insert(name, value.parse().unwrap());
    response
}

/// A port that refuses connections for as long as the socket lives.
pub(crate) fn closed_port() -> (tokio::net::TcpSocket, SocketAddr) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn error(status: u16, code: &str, message: &str) -> Response<Body> {
    whole(
        status,
        serde_json::to_vec(&json!({ "errors": [{ "code": code, "message": message }] })).unwrap(),
    )
}

impl State {
    fn answer(&self, request: &Request<Incoming>, address: SocketAddr) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let given = request
            .headers()
            .get("authorization")
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
            .to_owned();
        let part = request.headers().get("range").and_then(|value| value.to_str().ok());
        let is_head = request.method() == "HEAD";
        let line = format!("{} {path} {}", if is_head { "HEAD" } else { "" }, part.unwrap_or(""));
        self.requests.lock().unwrap().push(line.trim().to_owned());
        self.authorizations.lock().unwrap().insert(given.clone());
        let mut behaviour = self.behaviour.lock().unwrap();
        if let Some(status) = behaviour.always {
            return whole(status, "");
        }
        if behaviour.busy > 0 {
            behaviour.busy -= 1;
            return behaviour
                .retry_after
                .map_or(whole(503, ""), |it| with_header(429, "retry-after", it));
        }
        if path == "/token" {
            let wanted = behaviour
                .token_for
                .as_deref()
                .filter(|it| !it.is_empty())
                .map(basic)
                .unwrap_or_default();
            assert!(request.uri().query().unwrap_or_default().contains("scope=repository%3A"));
            return if given == wanted {
                whole(200, json!({"token": address}).to_string())
            } else {
                error(401, "UNAUTHORIZED", "who are you")
            };
        }
        if behaviour.token_for.is_some() && given != format!("Bearer {address}") {
            let mut response = error(401, "UNAUTHORIZED", "authentication required");
            let challenge = format!("Bearer realm=\"https://{address}/token\",service=\"test\"");
            response.headers_mut().insert("www-authenticate", challenge.parse().unwrap());
            return response;
        }
        if let Some(wanted) = &behaviour.basic
            && given != basic(wanted)
        {
            let mut response = error(401, "UNAUTHORIZED", "authentication required");
            response
                .headers_mut()
                .insert("www-authenticate", "Basic realm=\"test\"".parse().unwrap());
            return response;
        }
        if let Some(target) = &behaviour.redirect {
            return with_header(307, "location", &format!("{target}{path}"));
        }
        if behaviour.query.is_some_and(|query| request.uri().query() != Some(query)) {
            return whole(400, "");
        }
        if is_head {
            let actual = self.content.lock().unwrap().get(&path).map(|it| Digest::of(it));
            return match (behaviour.head_status, behaviour.head_digest.clone().or(actual)) {
                (None, Some(digest)) => with_header(200, "docker-content-digest", digest.as_str()),
                (status, _) => whole(status.unwrap_or(404), ""),
            };
        }
        let Some(content) = self.content.lock().unwrap().get(&path).cloned() else {
            let code =
                if path.contains("/manifests/") { "MANIFEST_UNKNOWN" } else { "BLOB_UNKNOWN" };
            return error(404, code, &code.to_lowercase().replace('_', " "));
        };
        let range = request.headers().get("range").and_then(|value| {
            value.to_str().ok()?.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()
        });
        let from: usize = range.filter(|_| !behaviour.whole_only).unwrap_or(0);
        let rest = content[from.min(content.len())..].to_vec();
        if path.contains("/blobs/") && behaviour.break_off > 0 && rest.len() > 1000 {
            behaviour.break_off -= 1;
            return broken(rest, if from > 0 { 206 } else { 200 });
        }
        whole(if from > 0 { 206 } else { 200 }, rest)
    }
}

/// Builds a response that sends half of the content and then breaks the connection.
fn broken(content: Vec<u8>, status: u16) -> Response<Body> {
    let length = content.len();
    let half = Bytes::from(content).slice(..length / 2);
    let pieces = futures::stream::once(async move { Ok(Frame::data(half)) }).chain(
        futures::stream::once(async {
            // Lets the server send the first half before the error.
            tokio::task::yield_now().await;
            Err(std::io::Error::other("broken on purpose"))
        }),
    );
    let mut response = Response::new(StreamBody::new(pieces).boxed_unsync());
    *response.status_mut() = StatusCode::from_u16(status).unwrap();
    response.headers_mut().insert("content-length", length.into());
    response
}

fn basic(credential: &str) -> String {
    use base64::Engine as _;
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(credential))
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Builds an uncompressed tar archive with these files.
pub(crate) fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, path, *content).unwrap();
    }
    builder.into_inner().unwrap()
}
