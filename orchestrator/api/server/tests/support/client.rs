//! Test API server on 127.0.0.1 with a single-member on-disk store, and its clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::TokioIo;
use podium_api::authentication::tokens;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::http::{Limits, OpenPath, Server, serve};
use podium_api::pipeline::Config;
use podium_api::streams::PodStreams;
use podium_api::webhook_client::HttpsClient;
use podium_api::{Pipeline, bootstrap};
use podium_store::disk::os::OsDisk;
use podium_store::{
    Member, MemberId, NoTransport, Store, StoreHandle, TokioRuntime, TransactionId,
};
use serde_json::Value;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::pki::{Identity, Pki};

/// Timeout for test requests. It is long enough that only a hang reaches it.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Path of an unauthenticated endpoint that reports which thread served the request.
pub const THREAD: &str = "/thread";

/// A running server. Its files are deleted on drop.
pub struct TestServer {
    pub pki: Pki,
    pub address: SocketAddr,
    pub server: Arc<Server>,
    pub pipeline: Pipeline,
    stop: Option<oneshot::Sender<()>>,
    served: JoinHandle<()>,
    _folder: tempfile::TempDir,
}

impl TestServer {
    pub async fn start(streams: Arc<dyn PodStreams>) -> Self {
        Self::start_within(Limits::default(), streams).await
    }

    /// Starts a server with custom client limits.
    pub async fn start_within(limits: Limits, streams: Arc<dyn PodStreams>) -> Self {
        Self::start_with(limits, streams, |pipeline| pipeline).await
    }

    /// Starts a server whose pipeline is customized after bootstrap.
    pub async fn start_with(
        limits: Limits,
        streams: Arc<dyn PodStreams>,
        change: impl FnOnce(Pipeline) -> Pipeline,
    ) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let me = MemberId(1);
        let disk = Arc::new(OsDisk::open(folder.path().join("store")).expect("a disk"));
        let config = podium_store::Config::new(me);
        let store = Store::<TokioRuntime>::open(config, disk, Arc::new(NoTransport))
            .await
            .expect("a store");
        store.initialise(vec![Member { id: me, public_key: Vec::new() }]).await.expect("new");
        let store: Arc<dyn StoreHandle> = Arc::new(store);
        let (clock, ids) = (Arc::new(SystemClock::default()), Arc::new(SystemIds));
        let https = HttpsClient::new(Arc::clone(&store));
        https.set_pod_dialer(Arc::clone(&streams));
        let pipeline = Pipeline::new(store, clock, ids, Config::default())
            .with_webhook_client(Arc::new(https))
            .with_expressions(Arc::new(crate::cel::pool(podium_cel::Limits::default())));
        bootstrap::ensure(&pipeline, &[[192, 0, 2, 1].into()], 6443).await.expect("first objects");

        let keys = tokens::initial_keys(TransactionId(1)).expect("keys");
        pipeline.store().submit(keys).await.expect("committed");

        let pki = Pki::new();
        let acceptor = TlsAcceptor::from(Arc::new(pki.server_config()));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (stop, stopped) = oneshot::channel();
        let pipeline = change(pipeline);
        let thread = OpenPath {
            path: THREAD,
            parameter: "",
            handler: Box::new(|_| std::thread::current().name().map(Value::from)),
        };
        let server = Server::with_limits(pipeline.clone(), streams, Some(thread), limits);
        let served =
            tokio::spawn(serve(listener, acceptor, server.clone(), pki.admin_key(), async {
                let _ = stopped.await;
            }));
        Self { pki, address, server, pipeline, stop: Some(stop), served, _folder: folder }
    }

    /// Stops the server and waits until it has closed.
    pub async fn stop(mut self) {
        drop(self.stop.take());
        self.served.await.expect("it ends in order");
    }

    pub async fn connect(
        &self,
        identity: Option<Identity>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        self.secure(identity, TcpStream::connect(self.address).await?).await
    }

    /// Opens a TCP connection from another loopback address.
    pub async fn reach(&self, from: [u8; 4]) -> TcpStream {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(SocketAddr::from((from, 0))).expect("an address");
        socket.connect(self.address).await.expect("a connection")
    }

    /// Performs a TLS handshake on a connection.
    pub async fn secure(
        &self,
        identity: Option<Identity>,
        stream: TcpStream,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.pki.authority()).expect("an authority");
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots);
        let config = match identity {
            None => config.with_no_client_auth(),
            Some(identity) => {
                let key = identity.private_key();
                config.with_client_auth_cert(vec![identity.certificate], key).expect("a key")
            }
        };
        let name = ServerName::try_from("127.0.0.1").expect("a name");
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }

    /// Sends one request with the given identity.
    pub async fn send(
        &self,
        identity: Option<Identity>,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Incoming>, Box<dyn std::error::Error + Send + Sync>> {
        let stream = self.connect(identity).await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?)
    }

    /// Sends one request as the administrator.
    pub async fn admin(&self, request: Request<Full<Bytes>>) -> Response<Incoming> {
        self.send(Some(self.pki.self_signed(true)), request).await.expect("an answer")
    }

    /// Sends a GET with these headers. Returns the status code, headers and body.
    pub async fn get(&self, path: &str, headers: &[(&str, &str)]) -> (u16, HeaderMap, String) {
        self.call("GET", path, headers, "").await
    }

    /// Sends a request with a body. Returns the status code, headers and body.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &(impl AsRef<[u8]> + ?Sized),
    ) -> (u16, HeaderMap, String) {
        let answer = self.admin(request(method, path, headers, body)).await;
        let (parts, body) = answer.into_parts();
        let bytes = body.collect().await.expect("a whole body").to_bytes();
        (parts.status.as_u16(), parts.headers, String::from_utf8(bytes.to_vec()).expect("text"))
    }

    /// Creates an object with a POST and returns the response.
    pub async fn create(&self, path: &str, object: &Value) -> Value {
        let (code, _, text) = self.call("POST", path, &[], &object.to_string()).await;
        assert_eq!(code, 201, "{text}");
        serde_json::from_str(&text).expect("JSON")
    }
}

pub fn request(
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &(impl AsRef<[u8]> + ?Sized),
) -> Request<Full<Bytes>> {
    let mut request = Request::builder().method(method).uri(path).header("host", "localhost");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Full::new(Bytes::copy_from_slice(body.as_ref()))).expect("a request")
}

/// Line reader for a streaming response.
pub struct Lines {
    body: Incoming,
    rest: Vec<u8>,
}

impl Lines {
    pub fn of(answer: Response<Incoming>) -> Self {
        assert_eq!(answer.status(), 200);
        Self { body: answer.into_body(), rest: Vec::new() }
    }

    /// The next line; `None` at the end.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("JSON"));
            }
            let frame = tokio::time::timeout(DEADLINE, self.body.frame()).await.expect("in time");
            let frame = frame?.expect("no error");
            self.rest.extend_from_slice(frame.data_ref()?);
        }
    }
}
