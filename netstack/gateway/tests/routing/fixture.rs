//! Test fixture: a cluster with Podium's classes, the Services `v1`, `v2`, `v3` and `other/web`, and a proxy on a
//! dedicated address.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, Request, Uri};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_gateway::{Options, Proxy};
use podium_gateway_routes::{CertificateCache, Cluster as _, Write, translate};
use podium_types::EventRecord;
use podium_types::kind::resources::{CONFIG_MAPS, ENDPOINT_SLICES, SERVICES};
use podium_types::object::list_at;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

use crate::backend::{self, BackendStats, Stream};
use crate::cluster::{Objects, key};

pub(crate) struct Fixture {
    pub(crate) objects: Objects,
    pub(crate) proxy: Proxy,
    pub(crate) address: IpAddr,
    pub(crate) notices: Vec<EventRecord>,
    pub(crate) seen: BTreeMap<String, watch::Receiver<BackendStats>>,
    /// The certificates that the client trusts.
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    pub(crate) client_key: Option<rcgen::CertifiedKey<rcgen::KeyPair>>,
    /// The leader's clock.
    pub(crate) now: jiff::Timestamp,
    checked: CertificateCache,
}

#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    /// Headers and trailers.
    pub(crate) headers: HeaderMap,
    pub(crate) text: String,
    pub(crate) body: Bytes,
}

pub(crate) enum Connection {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

impl Fixture {
    pub(crate) async fn new() -> Self {
        Self::with(|_| ()).await
    }

    /// Creates a fixture with the Gateway `gate`, which serves HTTP on port 80 for routes in its namespace.
    pub(crate) async fn with_gateway() -> Self {
        let mut rig = Self::new().await;
        rig.gateway("gate", "{name: http, port: 80, protocol: HTTP}");
        rig
    }

    pub(crate) async fn with(change: impl FnOnce(&mut Options)) -> Self {
        static RIGS: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let address =
            Ipv4Addr::new(127, high | 128, low, RIGS.fetch_add(1, Ordering::Relaxed)).into();
        let mut options = Options { address, connections: 512, second: Duration::from_secs(1) };
        change(&mut options);
        let (objects, notices, seen, trusted, checked) = Default::default();
        let proxy = Proxy::new(options);
        let mut rig = Self {
            objects,
            proxy,
            address,
            notices,
            seen,
            trusted,
            checked,
            client_key: None,
            now: jiff::Timestamp::UNIX_EPOCH,
        };
        rig.apply("GatewayClass", "podium", "{spec: {controllerName: podium.dev/gateway}}");
        let default =
            "metadata: {annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}}";
        rig.apply(
            "IngressClass",
            "podium",
            &format!("{{{default}, spec: {{controller: podium.dev/gateway}}}}"),
        );
        let status = "conditions: [{type: Ready, status: 'True'}], addresses: [{type: InternalIP, address: 192.0.2.1}]";
        rig.apply("Node", "n1", &format!("{{status: {{{status}}}}}"));
        for name in ["v1", "v2", "v3", "other/web"] {
            rig.service(name, None).await;
        }
        rig
    }

    /// Creates a Service with port 8080 and one endpoint, which uses TLS if a host is given.
    pub(crate) async fn service(&mut self, name: &str, host: Option<&str>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let tls = host.map(|host| {
            let made = self.certify(host);
            let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
            let config = ServerConfig::builder_with_provider(default_provider().into());
            let config = config.with_safe_default_protocol_versions().expect("versions");
            let config =
                config.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key);
            Arc::new(config.expect("a key")).into()
        });
        self.seen.insert(name.to_owned(), backend::start(name, listener, tls));
        let slice = json!({"ports": [{"name": "web", "port": port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
        self.objects.put(key("EndpointSlice", name), slice);
        self.apply("Service", name, "{spec: {ports: [{name: web, port: 8080}]}}");
    }

    pub(crate) fn certify(&mut self, hosts: &str) -> rcgen::CertifiedKey<rcgen::KeyPair> {
        let signing_key = rcgen::KeyPair::generate().expect("a key");
        let hosts: Vec<String> = hosts.split(' ').map(str::to_owned).collect();
        let mut params = rcgen::CertificateParams::new(hosts).expect("names");
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, format!("{}", self.trusted.len()));
        let cert = params.self_signed(&signing_key).expect("a certificate");
        self.trusted.push(cert.der().clone());
        rcgen::CertifiedKey { cert, signing_key }
    }

    /// Creates a TLS Secret with a new certificate for the space-separated hosts.
    pub(crate) fn secret(&mut self, name: &str, hosts: &str) {
        let made = self.certify(hosts);
        let [chain, secret] =
            [made.cert.pem(), made.signing_key.serialize_pem()].map(|it| STANDARD.encode(it));
        let object =
            json!({"type": "kubernetes.io/tls", "data": {"tls.crt": chain, "tls.key": secret}});
        self.objects.put(key("Secret", name), object);
        self.settle();
    }

    pub(crate) fn apply(&mut self, kind: &str, name: &str, yaml: &str) {
        let object = serde_saphyr::from_str(&yaml.replace('\n', " ")).expect("YAML");
        self.objects.put(key(kind, name), object);
        self.settle();
    }

    pub(crate) fn delete(&mut self, kind: &str, name: &str) {
        self.objects.all.remove(&key(kind, name)).expect("an object");
        self.settle();
    }

    pub(crate) fn gateway(&mut self, name: &str, listeners: &str) {
        self.apply(
            "Gateway",
            name,
            &format!("{{spec: {{gatewayClassName: podium, listeners: [{listeners}]}}}}"),
        );
    }

    /// Applies a route. `parent` holds extra fields for its reference to `gate`. In `spec`, `=> v1` is shorthand for
    /// that single backend.
    pub(crate) fn route(&mut self, kind: &str, name: &str, parent: &str, spec: &str) {
        let mut spec = spec.to_owned();
        for backend in ["v1", "v2", "v3", "web"] {
            spec = spec.replace(
                &format!("=> {backend}"),
                &format!("backendRefs: [{{name: {backend}, port: 8080}}]"),
            );
        }
        let parent = format!("{{name: gate, namespace: infra, {parent}}}");
        self.apply(kind, name, &format!("{{spec: {{parentRefs: [{parent}], {spec}}}}}"));
    }

    /// Applies the HTTPRoute `route`, attached to all listeners of `gate`.
    pub(crate) fn rules(&mut self, rules: &str) {
        self.route("HTTPRoute", "route", "", &format!("rules: [{rules}]"));
    }

    /// Applies a ReferenceGrant from the namespace `infra` to `other`.
    pub(crate) fn grant(&mut self, from: &str, to: &str) {
        let from = format!("{{group: gateway.networking.k8s.io, kind: {from}, namespace: infra}}");
        self.apply(
            "ReferenceGrant",
            "other/grant",
            &format!("{{spec: {{from: [{from}], to: [{{group: '', {to}}}]}}}}"),
        );
    }

    /// Updates the proxy, applies the planned API writes, and checks that planning again yields none.
    pub(crate) fn settle(&mut self) {
        let translation = translate(&self.objects, &mut self.checked);
        let backends = translation.backends.iter();
        let endpoints = backends.map(|(name, port)| (name.clone(), port.endpoints(&self.objects)));
        self.proxy.serve(translation.table.clone(), &endpoints.collect());
        let plan = translation.statuses.plan(&self.objects, self.now);
        self.notices = plan.events;
        let list_generated = |objects: &Objects| {
            [SERVICES, ENDPOINT_SLICES, CONFIG_MAPS]
                .map(|resource| objects.list(&resource, Some("kube-system")))
        };
        let generated = list_generated(&self.objects);
        plan.steps.into_iter().for_each(|step| self.objects.take(step));
        if list_generated(&self.objects) != generated {
            return self.settle();
        }
        let again = translate(&self.objects, &mut self.checked);
        assert_eq!(
            again.statuses.plan(&self.objects, self.now + jiff::SignedDuration::from_mins(1)).steps,
            []
        );
        assert_eq!(again.table, translation.table);
    }

    /// Returns the API server's warnings for a stored object.
    pub(crate) fn list_warnings(&self, kind: &str, name: &str) -> Vec<String> {
        let key = key(kind, name);
        let write = Write { resource: &key.resource, object: &self.objects.all[&key], old: None };
        write.list_warnings(&self.objects, &|resource, _| self.objects.list(resource, None))
    }

    /// Makes the proxy's address the endpoint of a Service in `kube-system`, as a node's address in the pod network is.
    /// Returns the port on the nodes for each port of the Service.
    pub(crate) fn expose(&mut self, service: &str) -> BTreeMap<u64, u64> {
        let slice = json!({"endpoints": [{"addresses": [self.address]}]});
        self.objects.put(key("EndpointSlice", &format!("kube-system/{service}-nodes-ipv4")), slice);
        self.settle();
        let service = &self.objects.all[&key("Service", &format!("kube-system/{service}"))];
        let read =
            |port: &Value| (port["port"].as_u64().unwrap(), port["targetPort"].as_u64().unwrap());
        list_at(service, &["spec", "ports"]).iter().map(read).collect()
    }

    pub(crate) fn status(&self, kind: &str, name: &str) -> &Value {
        &self.objects.all[&key(kind, name)]["status"]
    }

    /// Summarizes a route's conditions for its first parent.
    pub(crate) fn route_conditions(&self, kind: &str, name: &str) -> String {
        conditions(&self.status(kind, name)["parents"][0])
    }

    /// Summarizes the conditions of a listener of `gate`.
    pub(crate) fn listener(&self, index: usize) -> String {
        conditions(&self.status("Gateway", "gate")["listeners"][index])
    }

    pub(crate) async fn connect(&self, url: &str, is_http2: bool) -> io::Result<Connection> {
        let url: Uri = url.parse().expect("a URL");
        let is_secure = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        // A port that was closed and opened again is free only after its first listener's task has ended.
        tokio::task::yield_now().await;
        self.proxy.maintain();
        let stream = TcpStream::connect((self.address, port)).await?;
        stream.set_nodelay(true)?;
        let mut stream: Box<dyn Stream> = Box::new(stream);
        if is_secure {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.trusted.clone());
            let config = ClientConfig::builder_with_provider(default_provider().into());
            let config = config.with_safe_default_protocol_versions().expect("versions");
            let config = config.with_root_certificates(roots);
            let config = Arc::new(match &self.client_key {
                Some(pair) => config
                    .with_client_auth_cert(
                        vec![pair.cert.der().clone()],
                        PrivateKeyDer::Pkcs8(pair.signing_key.serialize_der().into()),
                    )
                    .expect("a key"),
                None => config.with_no_client_auth(),
            });
            let name = url.host().expect("a host").to_owned().try_into().expect("a name");
            stream = Box::new(TlsConnector::from(config).connect(name, stream).await?);
        }
        if is_http2 {
            let shaken = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
            let (sender, connection) = shaken.map_err(io::Error::other)?;
            tokio::spawn(connection);
            return Ok(Connection::Http2(sender));
        }
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Connection::Http1(sender))
    }

    /// Sends a request on a new connection; see [`Connection::ask`].
    pub(crate) async fn ask(&self, request: &str) -> io::Result<TestResponse> {
        let url = request.split(' ').find(|word| word.contains("://")).expect("a URL");
        self.connect(url, request.contains("application/grpc")).await?.ask(request, "").await
    }

    /// Checks lines of the form `request -> result`. The result is a backend, an HTTP status, `grpc` with a status, or
    /// `nobody`.
    pub(crate) async fn expect(&self, lines: &str) {
        for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (request, expected) = line.split_once(" -> ").expect("an arrow");
            assert_eq!(responder(self.ask(request).await), expected, "{request}");
        }
    }

    /// Sends 100 requests and returns how many each backend served, rounded to the nearest ten.
    pub(crate) async fn shares(&self, request: &str) -> String {
        let mut counts = BTreeMap::<String, usize>::new();
        for _ in 0..100 {
            *counts.entry(responder(self.ask(request).await)).or_default() += 1;
        }
        let shares = counts.iter().map(|(who, count)| format!("{who}:{}", (count + 5) / 10 * 10));
        shares.collect::<Vec<_>>().join(" ")
    }
}

pub(crate) fn responder(answer: io::Result<TestResponse>) -> String {
    let Ok(TestResponse { status, headers, .. }) = answer else { return "nobody".to_owned() };
    let header = |name| Some(headers.get(name)?.to_str().expect("a text").to_owned());
    let call = || Some(format!("grpc {}", header("grpc-status")?));
    header("backend").or_else(call).unwrap_or_else(|| status.to_string())
}

/// Lists the unhealthy conditions in the form `Accepted:NoMatchingParent`, or returns `fine`.
pub(crate) fn conditions(status: &Value) -> String {
    let all = list_at(status, &["conditions"]);
    assert!(!all.is_empty(), "{status}");
    let is_wrong = |it: &&Value| (it["status"] == "True") == (it["type"] == "Conflicted");
    let wrong = all.iter().filter(is_wrong).map(|it| format!("{}:{}", it["type"], it["reason"]));
    let wrong = wrong.collect::<Vec<_>>().join(" ").replace('"', "");
    if wrong.is_empty() { "fine".to_owned() } else { wrong }
}

impl Connection {
    /// Sends a request written as `POST http://host/path name=value`. The method and headers are optional. `~` is a
    /// space.
    pub(crate) async fn ask(&mut self, words: &str, body: &str) -> io::Result<TestResponse> {
        let mut request = Request::builder();
        for word in words.split(' ') {
            request = match word.split_once('=') {
                _ if word.starts_with("http") && matches!(self, Self::Http2(_)) => {
                    request.uri(word)
                }
                _ if word.starts_with("http") => {
                    let url: Uri = word.parse().expect("a URL");
                    let host = url.authority().expect("a host").as_str();
                    request.header("host", host).uri(url.path_and_query().expect("a path").clone())
                }
                Some((name, value)) => request.header(name, value.replace('~', " ")),
                None => request.method(word),
            };
        }
        let request = request.body(Full::from(body.to_owned())).expect("a request");
        let answered = async {
            let response = match self {
                Self::Http1(sender) => {
                    sender.ready().await?;
                    sender.send_request(request).await?
                }
                Self::Http2(sender) => sender.send_request(request).await?,
            };
            let (mut head, body) = response.into_parts();
            let body = body.collect().await?;
            head.headers.extend(body.trailers().cloned().unwrap_or_default());
            let body = body.to_bytes();
            let text = String::from_utf8_lossy(&body).into_owned();
            Ok::<_, hyper::Error>(TestResponse {
                status: head.status.as_u16(),
                headers: head.headers,
                text,
                body,
            })
        };
        with_timeout(answered).await.map_err(io::Error::other)
    }
}

/// Awaits a future that should finish immediately, with a timeout long enough for a loaded host.
pub(crate) async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), work).await.expect("in time")
}
