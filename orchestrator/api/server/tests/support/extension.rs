//! Fake extension API server that behaves like one built with Kubernetes' library. It reads the authentication ConfigMap, accepts only the
//! front proxy, and delegates authorization to the cluster.
//!
//! It stores `flunders` in any group, serves every metric, and echoes data sent to `flunders/NAME/echo`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use futures::future::{BoxFuture, pending};
use futures::stream::{self, BoxStream, StreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use podium_api::pipeline::WriteOptions;
use podium_api::streams::{Connection, PodStreams};
use podium_api::{Pipeline, Status, User};
use podium_types::kind::resources;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use tokio::io::DuplexStream;
use tokio::sync::broadcast;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::{TlsAcceptor, rustls};

/// A test extension API server that handles connections to every pod. Its certificate is for the Service `api` in `default`.
#[derive(Clone)]
pub struct ExtensionServer(pub Arc<ExtensionState>);

pub struct ExtensionState {
    /// The server's CA, in PEM.
    pub authority: String,
    certificate: (CertificateDer<'static>, KeyPair),
    /// The data of the `extension-apiserver-authentication` ConfigMap, and the pipeline for delegated authorization.
    pub cluster: OnceLock<(Value, Pipeline)>,
    /// The path and the headers of each request.
    pub requests: Mutex<Vec<(String, HeaderMap)>>,
    /// While set, the server does not respond.
    pub hangs: AtomicBool,
    flunders: Mutex<Vec<Value>>,
    events: broadcast::Sender<Value>,
}

type Body = StreamBody<BoxStream<'static, std::io::Result<Frame<Bytes>>>>;

impl ExtensionServer {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(rcgen::DnType::CommonName, "of an extension");
        let [signing, key] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
        let authority = params.self_signed(&signing).expect("a certificate").pem();
        let own = CertificateParams::new(["api.default.svc".to_owned()]).expect("a name");
        let own = own.signed_by(&key, &Issuer::new(params, signing)).expect("a certificate");
        Self(Arc::new(ExtensionState {
            authority,
            certificate: (own.der().clone(), key),
            cluster: OnceLock::new(),
            requests: Mutex::default(),
            hangs: AtomicBool::new(false),
            flunders: Mutex::default(),
            events: broadcast::Sender::new(16),
        }))
    }

    /// Returns the last request whose path contains `part`.
    pub fn last(&self, part: &str) -> Option<(String, HeaderMap)> {
        self.0
            .requests
            .lock()
            .expect("no panic")
            .iter()
            .rfind(|(path, _)| path.contains(part))
            .cloned()
    }

    async fn serve(self, stream: DuplexStream) {
        let (settings, _) = self.0.cluster.get().expect("it has read the ConfigMap");
        let pem = settings["requestheader-client-ca-file"].as_str().expect("an authority");
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).expect("PEM")).expect("a root");
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let (certificate, key) = &self.0.certificate;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(clients.build().expect("a verifier"))
            .with_single_cert(vec![certificate.clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.expect("a key")));
        let Ok(stream) = acceptor.accept(stream).await else { return };
        let shown = common_name(&stream.get_ref().1.peer_certificates().expect("a client")[0]);
        assert_eq!(shown, self.setting("allowed-names"));
        let service = hyper::service::service_fn(move |request| self.clone().answer(request));
        let http = hyper::server::conn::http1::Builder::new();
        let _ = http.serve_connection(TokioIo::new(stream), service).with_upgrades().await;
    }

    fn setting(&self, name: &str) -> String {
        let list = self.0.cluster.get().expect("read").0[format!("requestheader-{name}")].as_str();
        serde_json::from_str::<Vec<String>>(list.expect("a key")).expect("a list").remove(0)
    }

    /// Returns true if the cluster allows the request's user to read the resource.
    async fn may(&self, headers: &HeaderMap, group: &str, space: &str, resource: &str) -> bool {
        let all = |setting| -> Vec<&str> {
            let lines = headers.get_all(self.setting(setting)).iter();
            lines.map(|line| line.to_str().expect("text")).collect()
        };
        let wish = json!({"verb": "get", "group": group, "namespace": space, "resource": resource});
        let (user, groups) = (all("username-headers")[0], all("group-headers"));
        let review = json!({"spec": {"user": user, "groups": groups, "resourceAttributes": wish}});
        let (_, cluster) = self.0.cluster.get().expect("read");
        let reviews = cluster.collection(&resources::SUBJECT_ACCESS_REVIEWS, "").expect("served");
        let (own, options) = (User::admin(), WriteOptions::default());
        let answer = cluster.create(&own, &reviews, review.into(), &options).await;
        answer.expect("an answer").object["status"]["allowed"] == true
    }

    async fn answer(self, request: Request<Incoming>) -> hyper::Result<Response<Body>> {
        let (mut head, body) = request.into_parts();
        self.0
            .requests
            .lock()
            .expect("no panic")
            .push((head.uri.to_string(), head.headers.clone()));
        if self.0.hangs.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
        let path = head.uri.path().to_owned();
        let parts: Vec<&str> = path.split('/').skip(1).collect();
        Ok(match parts.as_slice() {
            ["openapi", "v3"] => whole(200, &json!({"paths": {"apis/wardle.example.com/v1": {}}})),
            ["openapi", ..] => whole(200, &json!({"info": {"title": "Wardle"}})),
            ["apis", _, _] => whole(
                200,
                &json!({"resources": [
                    {"name": "flunders/echo", "namespaced": true, "kind": "Echo", "verbs": ["get"]},
                    {"name": "flunders", "namespaced": true, "kind": "Flunder", "verbs": ["list"], "shortNames": ["fl"]},
                ]}),
            ),
            ["apis", group, _, "namespaces", space, resource, rest @ ..] => {
                let body = body.collect().await?.to_bytes();
                match (self.may(&head.headers, group, space, resource).await, *resource) {
                    (false, _) => whole(403, &json!({})),
                    (true, "flunders") => self.flunders(&mut head, rest, &body),
                    (true, _) => metric(parts[parts.len() - 1]),
                }
            }
            _ => whole(404, &json!({})),
        })
    }

    fn flunders(&self, head: &mut Parts, rest: &[&str], body: &[u8]) -> Response<Body> {
        let mut all = self.0.flunders.lock().expect("no panic");
        match (head.method.as_str(), rest) {
            ("POST", []) => {
                let made: Value = serde_json::from_slice(body).expect("JSON");
                all.push(made.clone());
                let _ = self.0.events.send(json!({"type": "ADDED", "object": made}));
                whole(201, &made)
            }
            ("GET", []) if head.uri.query() == Some("watch=1") => {
                let lines = stream::unfold(self.0.events.subscribe(), |mut events| async move {
                    let line = format!("{}\n", events.recv().await.ok()?);
                    Some((Ok(Frame::data(line.into())), events))
                });
                Response::new(StreamBody::new(lines.boxed()))
            }
            ("GET", []) => whole(200, &json!({"items": *all})),
            ("DELETE", [name]) => {
                all.retain(|it| it["metadata"]["name"] != *name);
                whole(200, &json!({}))
            }
            (_, [_, "echo"]) => {
                let upgraded = head.extensions.remove::<hyper::upgrade::OnUpgrade>();
                tokio::spawn(async move {
                    let upgraded = upgraded.expect("asked for").await.expect("upgraded");
                    let (mut from, mut to) = tokio::io::split(TokioIo::new(upgraded));
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
                with(whole(101, &Value::Null), &[("connection", "upgrade"), ("upgrade", "echo")])
            }
            _ => with(whole(302, &Value::Null), &[("location", "https://example.com/")]),
        }
    }
}

fn common_name(certificate: &[u8]) -> String {
    let (_, read) = x509_parser::parse_x509_certificate(certificate).expect("a certificate");
    let name = read.subject().iter_common_name().next().expect("a name");
    name.as_str().expect("text").to_owned()
}

fn metric(name: &str) -> Response<Body> {
    let item = |value| json!({"describedObject": {"name": "p"}, "value": value});
    match name {
        "missing" => whole(404, &json!({})),
        "nonsense" => whole(200, &json!({"items": [item(json!("much"))]})),
        "huge" => whole(200, &json!({"items": [], "more": "x".repeat(3 << 20)})),
        _ => whole(200, &json!({"items": [item(json!("1500m")), item(json!(2))]})),
    }
}

fn whole(code: u16, body: &Value) -> Response<Body> {
    let text = (!body.is_null()).then(|| Ok(Frame::data(body.to_string().into())));
    let body = StreamBody::new(stream::iter(text).boxed());
    Response::builder().status(code).body(body).expect("an answer")
}

fn with(mut answer: Response<Body>, lines: &[(&'static str, &str)]) -> Response<Body> {
    for (name, value) in lines {
        answer.headers_mut().insert(*name, value.parse().expect("a value"));
    }
    answer
}

impl PodStreams for ExtensionServer {
    fn connect_to_pod_ip<'a>(
        &'a self,
        _: &'a Value,
        _: u16,
    ) -> BoxFuture<'a, Result<Connection, Status>> {
        let (ours, theirs) = tokio::io::duplex(16 * 1024);
        tokio::spawn(self.clone().serve(theirs));
        let (reader, writer) = tokio::io::split(ours);
        Box::pin(async { Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) }) })
    }
}
