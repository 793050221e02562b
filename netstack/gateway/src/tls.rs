//! TLS ClientHello parsing and certificate selection by SNI.

use std::io;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{
    Accepted, Acceptor, ClientHello, ParsedCertificate, ResolvesServerCert, StoresServerSessions,
};
use rustls::sign::CertifiedKey;
use rustls::{InconsistentKeys, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::table::Certificate;

/// The ClientHello size limit. One with post-quantum key shares has 2 KiB.
const HELLO_BYTES_MAX: usize = 16 * 1024;

pub(crate) fn certified(certificate: &Certificate) -> Result<CertifiedKey, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&certificate.chain).collect();
    let chain =
        chain.ok().filter(|it| !it.is_empty()).ok_or("tls.crt contains no PEM certificate")?;
    let key = PrivateKeyDer::from_pem_slice(&certificate.key)
        .map_err(|_| "tls.key contains no PEM private key")?;
    CertifiedKey::from_der(chain, key, &default_provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            "tls.key is not the key of tls.crt".to_owned()
        }
        error => error.to_string(),
    })
}

/// Builds a TLS server config with these certificates.
pub(crate) fn config(
    keys: Vec<Arc<CertifiedKey>>,
    sessions: &Arc<dyn StoresServerSessions>,
) -> Option<Arc<ServerConfig>> {
    let builder = ServerConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder.with_safe_default_protocol_versions().ok()?.with_no_client_auth();
    let mut config = builder.with_cert_resolver(Arc::new(CertificateResolver(keys)));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.session_storage = Arc::clone(sessions);
    Some(Arc::new(config))
}

/// Selects the first certificate that matches the name and that the client can verify, otherwise the first one.
#[derive(Debug)]
struct CertificateResolver(Vec<Arc<CertifiedKey>>);

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let suits = |key: &Arc<CertifiedKey>| {
            let name = ServerName::try_from(hello.server_name()?).ok()?;
            let parsed = ParsedCertificate::try_from(key.cert.first()?).ok()?;
            verify_server_name(&parsed, &name).ok()?;
            key.key.choose_scheme(hello.signature_schemes()).map(|_| Arc::clone(key))
        };
        let chosen = if self.0.len() > 1 { self.0.iter().find_map(suits) } else { None };
        chosen.or_else(|| self.0.first().cloned())
    }
}

/// Reads the ClientHello and returns it with all bytes read.
pub(crate) async fn hello(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<(Accepted, Vec<u8>)> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::with_capacity(2048));
    loop {
        let known = bytes.len();
        if known >= HELLO_BYTES_MAX || stream.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut new = &bytes[known..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| io::Error::other(error))? {
            return Ok((accepted, bytes));
        }
    }
}
