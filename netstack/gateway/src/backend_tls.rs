//! TLS connections from the gateway to backends.

use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
use podium_tls::TrustStore;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::table::BackendTls;

/// The TLS handshake timeout for backends, the same as for clients.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The operating system's CAs. The gateway process reads them before it loses access to the file system.
pub(crate) static SYSTEM_CAS: LazyLock<TrustStore> = LazyLock::new(TrustStore::system);

/// A TLS client for the backends of one policy.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) spec: BackendTls,
    config: Arc<ClientConfig>,
    /// Why the latest handshake failed, if it did.
    pub(crate) last_error: std::sync::Mutex<Option<String>>,
}

impl Connector {
    pub(crate) fn new(spec: BackendTls) -> Self {
        let trust = match &spec.ca_bundle {
            _ if spec.skips_verification => TrustStore::skip_verify(),
            Some(bundle) => TrustStore::default().and(bundle),
            None => SYSTEM_CAS.clone(),
        };
        let builder = trust.with_subject_alt_names(spec.subject_alt_names.clone()).builder();
        let config = match spec
            .client_certificate
            .as_ref()
            .and_then(|certificate| certificate.load().ok())
        {
            Some(key) => builder
                .with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(key))),
            None => builder.with_no_client_auth(),
        };
        Self { last_error: std::sync::Mutex::default(), spec, config: Arc::new(config) }
    }

    /// Performs the handshake, and offers `protocol` by ALPN.
    pub(crate) async fn connect(
        &self,
        stream: TcpStream,
        protocol: &[u8],
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(self.spec.server_name.clone()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let handshake = connector.with_alpn(vec![protocol.to_vec()]).connect(name, stream);
        let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(io::Error::from)
            .flatten();
        *self.last_error.lock_unpoisoned() = result.as_ref().err().map(ToString::to_string);
        result
    }
}
