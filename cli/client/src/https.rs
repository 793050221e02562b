//! Blocking HTTPS client, built on hyper.
//!
//! The CLI and local clusters use it for API requests, readiness checks and CA discovery.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use podium_std_ext::MutexExt as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;

mod ca_discovery;
mod exchange;
mod request_body;
mod session;
#[cfg(test)]
mod tests;
mod transport;
mod verifier;

pub use ca_discovery::cluster_authority;
pub use exchange::Exchange;
pub use session::{AbortHandle, Events, Session};

/// An emulated machine can take seconds to respond while it boots.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Size limit for a response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// A connection is reused only this soon. A request on a connection to a machine that has since lost power waits for
/// the whole timeout.
const IDLE_MAX: Duration = Duration::from_millis(500);

/// A server address and its TLS configuration.
#[derive(Clone, Debug)]
pub struct HttpsClient {
    address: SocketAddr,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    /// The connection of the last [`Self::get`], shared among clones.
    idle: Arc<Mutex<Option<IdleSession>>>,
    idle_max: Duration,
}

#[derive(Debug)]
struct IdleSession {
    session: Session,
    since: Instant,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The body, without its transfer coding.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Parses the body as JSON. A non-2xx status is an error that includes the body, which is usually a Status object.
    pub fn json(&self) -> anyhow::Result<Value> {
        let text = String::from_utf8_lossy(&self.body);
        ensure!((200..300).contains(&self.status), "HTTP {}: {}", self.status, text.trim());
        Ok(serde_json::from_slice(&self.body)?)
    }
}

impl HttpsClient {
    /// Creates a client for the server at `address`, whose certificate must be valid for `name` and signed by `ca_pem`.
    pub fn new(address: SocketAddr, name: &str, ca_pem: &str) -> anyhow::Result<Self> {
        let config = config_builder()?
            .dangerous()
            .with_custom_certificate_verifier(verifier::trust(parse_roots(ca_pem)?)?)
            .with_no_client_auth();
        Self::with_config(address, name, config)
    }

    /// Creates a client that verifies the server and authenticates with a client certificate.
    pub fn with_client(
        address: SocketAddr,
        name: &str,
        ca_pem: &str,
        certificate_pem: &str,
        key_pem: &str,
    ) -> anyhow::Result<Self> {
        let chain = CertificateDer::pem_slice_iter(certificate_pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())?;
        let config = config_builder()?
            .dangerous()
            .with_custom_certificate_verifier(verifier::trust(parse_roots(ca_pem)?)?)
            .with_client_auth_cert(chain, key)?;
        Self::with_config(address, name, config)
    }

    /// Creates a client with a custom TLS configuration.
    pub fn with_config(
        address: SocketAddr,
        name: &str,
        config: ClientConfig,
    ) -> anyhow::Result<Self> {
        let name = ServerName::try_from(name.to_owned()).context("invalid TLS server name")?;
        Ok(Self {
            address,
            name,
            config: Arc::new(config),
            idle: Arc::default(),
            idle_max: IDLE_MAX,
        })
    }

    /// Sends a GET request for `path`, on the previous request's connection if that was recent. If the server has
    /// closed that connection, the request is repeated on a new one.
    pub fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        if let Some(session) = self.take_idle_session() {
            match self.get_and_keep(session, path) {
                Err(error) if !is_timeout(&error) => {}
                result => return result.map_err(describe_timeout),
            }
        }
        self.get_and_keep(self.connect()?, path).map_err(describe_timeout)
    }

    /// Opens a connection with the default timeout and size limit.
    fn connect(&self) -> anyhow::Result<Session> {
        let mut session = self.session()?;
        session.limit(Some(RESPONSE_TIMEOUT), RESPONSE_BYTES_MAX)?;
        Ok(session)
    }

    /// Sends a GET request, and keeps the connection for the next one.
    fn get_and_keep(&self, mut session: Session, path: &str) -> anyhow::Result<HttpResponse> {
        let response = session.request("GET", path, &Value::Null)?;
        let idle = IdleSession { session, since: Instant::now() };
        *self.idle.lock_unpoisoned() = Some(idle);
        Ok(response)
    }

    fn take_idle_session(&self) -> Option<Session> {
        let idle = self.idle.lock_unpoisoned().take()?;
        (idle.since.elapsed() < self.idle_max).then_some(idle.session)
    }
}

/// The kernel reports a socket timeout as EAGAIN (socket(7), `SO_RCVTIMEO`).
fn is_timeout(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Replaces the message of EAGAIN, which would confuse users.
fn describe_timeout(error: anyhow::Error) -> anyhow::Error {
    if is_timeout(&error) { anyhow!("no response within {RESPONSE_TIMEOUT:?}") } else { error }
}

fn config_builder() -> anyhow::Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    Ok(ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?)
}

fn parse_roots(ca_pem: &str) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots.add(certificate?)?;
    }
    ensure!(!roots.is_empty(), "the CA bundle contains no certificate");
    Ok(roots)
}
