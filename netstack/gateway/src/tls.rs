//! TLS ClientHello parsing and certificate selection by SNI.

use std::io;
use std::sync::{Arc, LazyLock};

use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use rustls::server::{Accepted, Acceptor, ClientHello, ResolvesServerCert, StoresServerSessions};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::client_certificate::KeyPossession;
use crate::table::{Certificate, is_valid_for_host};

/// The ClientHello size limit. A ClientHello with post-quantum key shares takes 2 KiB.
const HELLO_BYTES_MAX: usize = 16 * 1024;

/// The certificate of hosts that have no other.
static SELF_SIGNED: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let key = rcgen::KeyPair::generate().ok()?;
    let mut parameters = rcgen::CertificateParams::new(["gateway.invalid".to_owned()]).ok()?;
    parameters.distinguished_name.push(rcgen::DnType::CommonName, "Podium default certificate");
    let chain = parameters.self_signed(&key).ok()?.pem();
    let certificate = Certificate { chain: chain.into(), key: key.serialize_pem().into() };
    certificate.load().ok().map(Arc::new)
});

/// Returns a config that also asks for a client certificate. It stores no sessions, because each would hold an
/// unverified chain.
pub(crate) fn request_client_certificate(base: &ServerConfig) -> Option<Arc<ServerConfig>> {
    let verifier =
        Arc::new(KeyPossession(base.crypto_provider().signature_verification_algorithms));
    let builder = ServerConfig::builder_with_provider(Arc::clone(base.crypto_provider()))
        .with_safe_default_protocol_versions()
        .ok()?;
    let mut config = builder
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::clone(&base.cert_resolver));
    config.alpn_protocols.clone_from(&base.alpn_protocols);
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Some(Arc::new(config))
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
            let name = hello.server_name()?;
            key.cert.first().filter(|leaf| is_valid_for_host(leaf, name))?;
            key.key.choose_scheme(hello.signature_schemes()).map(|_| Arc::clone(key))
        };
        let chosen = if self.0.len() > 1 { self.0.iter().find_map(suits) } else { None };
        chosen.or_else(|| self.0.first().cloned()).or_else(|| SELF_SIGNED.clone())
    }
}

/// Reads the ClientHello and returns it with all bytes read.
pub(crate) async fn hello(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::with_capacity(2048);
    loop {
        let read_before = bytes.len();
        if read_before >= HELLO_BYTES_MAX || stream.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut new = &bytes[read_before..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| io::Error::other(error))? {
            return Ok((accepted, bytes));
        }
    }
}
