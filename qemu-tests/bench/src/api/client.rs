//! Load generator for Kubernetes API servers. It sends what client-go sends (HTTP/2, a bearer token, protobuf, gzip), but does not decode
//! the responses.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::future::try_join_all;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::statistics::processor_seconds;

pub(crate) const JSON: &str = "application/json";
pub(crate) const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const TIMEOUT: Duration = Duration::from_secs(120);

/// An API server on loopback, and a credential for it.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) port: u16,
    pub(crate) ca: String,
    pub(crate) token: String,
    /// The processes whose CPU time is measured.
    pub(crate) processes: Vec<u32>,
}

/// A POST if it has a body, and otherwise a GET.
#[derive(Clone)]
pub(crate) struct Call {
    pub(crate) path: String,
    pub(crate) media_type: &'static str,
    pub(crate) body: Bytes,
}

#[derive(Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    authorization: Arc<str>,
}

impl Server {
    pub(crate) fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.processes.iter().copied().map(processor_seconds).sum()
    }

    /// Opens connections and authenticates on each.
    pub(crate) async fn connect(&self, count: usize) -> anyhow::Result<Vec<Connection>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.as_bytes())?)?;
        let config =
            ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let mut config = config
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let (tls, mut connections) =
            (tokio_rustls::TlsConnector::from(Arc::new(config)), Vec::new());
        for _ in 0..count {
            let stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
            stream.set_nodelay(true)?;
            let stream = tls.connect("127.0.0.1".try_into()?, stream).await?;
            let (sender, driver) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
            tokio::spawn(driver);
            let mut connection =
                Connection { sender, authorization: format!("Bearer {}", self.token).into() };
            connection.call(&Call::get("/api", JSON)).await?;
            connections.push(connection);
        }
        Ok(connections)
    }
}

impl Call {
    pub(crate) fn post(path: &str, object: &serde_json::Value) -> Self {
        Self { body: object.to_string().into(), ..Self::get(path, JSON) }
    }

    pub(crate) fn get(path: impl Into<String>, media_type: &'static str) -> Self {
        Self { path: path.into(), media_type, body: Bytes::new() }
    }
}

impl Connection {
    /// Sends a request, and fails unless it succeeds in the requested media type.
    pub(crate) async fn send(&mut self, call: &Call) -> anyhow::Result<Response<Incoming>> {
        let request = Request::builder()
            .method(if call.body.is_empty() { Method::GET } else { Method::POST })
            .uri(format!("https://127.0.0.1{}", call.path))
            .header("authorization", &*self.authorization)
            .header("user-agent", "bench")
            .header("accept", call.media_type)
            .header("accept-encoding", "gzip")
            .header("content-type", call.media_type)
            .body(Full::new(call.body.clone()))?;
        let response = timeout(TIMEOUT, self.sender.send_request(request)).await??;
        let (status, media_type) = (response.status(), response.headers().get("content-type"));
        ensure!(
            status.is_success()
                && media_type
                    .is_some_and(|it| it.as_bytes().starts_with(call.media_type.as_bytes())),
            "{}: {status}: {:?}",
            call.path,
            response.collect().await?.to_bytes()
        );
        Ok(response)
    }

    pub(crate) async fn call(&mut self, call: &Call) -> anyhow::Result<Bytes> {
        Ok(timeout(TIMEOUT, self.send(call).await?.collect()).await??.to_bytes())
    }
}

/// Divides the calls among closed-loop clients that share the connections. Returns each call's latency in milliseconds.
pub(crate) async fn run(
    connections: &[Connection],
    clients: usize,
    calls: &[Call],
) -> anyhow::Result<Vec<f64>> {
    let client = |index: usize| async move {
        let (mut connection, mut latencies) =
            (connections[index % connections.len()].clone(), Vec::new());
        for call in calls.iter().skip(index).step_by(clients) {
            let began = Instant::now();
            connection.call(call).await?;
            latencies.push(began.elapsed().as_secs_f64() * 1e3);
        }
        anyhow::Ok(latencies)
    };
    Ok(try_join_all((0..clients).map(client)).await?.concat())
}

/// Reads this many events from a watch, and returns their arrival times.
pub(crate) async fn events(
    mut watch: Response<Incoming>,
    count: usize,
) -> anyhow::Result<Vec<Instant>> {
    let is_json = watch.headers()["content-type"] == JSON;
    let first_event = |bytes: &[u8]| match is_json {
        true => Some(bytes.iter().position(|byte| *byte == b'\n')? + 1),
        false => Some(4 + u32::from_be_bytes(*bytes.first_chunk()?) as usize)
            .filter(|it| *it <= bytes.len()),
    };
    let (mut buffer, mut arrivals) = (BytesMut::new(), Vec::new());
    while arrivals.len() < count {
        let frame =
            timeout(TIMEOUT, watch.frame()).await?.context("the server ended a watch")??;
        buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        while let Some(length) = first_event(&buffer) {
            buffer.advance(length);
            arrivals.push(Instant::now());
        }
    }
    Ok(arrivals)
}

pub(crate) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}
