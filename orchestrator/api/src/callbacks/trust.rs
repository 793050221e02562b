//! Who a server is. Its certificate is for the name that was called, and either an authority has signed it, or it stands among the
//! authorities itself: Go takes that, and many operators make nothing but this one.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio_rustls::{TlsConnector, rustls};

use super::{CallError, Manners, unreachable};
use crate::streams::Connection;

/// Read for each connection that needs them: they would take a voter 400 kB all the time.
const PUBLIC: &str = "/etc/ssl/certs/ca-certificates.crt";

/// What trusts these authorities; if there are none, the public ones and `own`. All in PEM.
///
/// # Errors
/// There are `authorities`, and none is a certificate.
pub fn connector(
    authorities: &[u8],
    own: &str,
    manners: &Manners,
) -> Result<TlsConnector, CallError> {
    let read = |pem: &[u8]| CertificateDer::pem_slice_iter(pem).flatten().collect::<Vec<_>>();
    let trusted = match authorities {
        _ if manners.trusts_anybody => None,
        [] => {
            Some([read(&std::fs::read(PUBLIC).unwrap_or_default()), read(own.as_bytes())].concat())
        }
        pem => Some(read(pem)),
    };
    if !authorities.is_empty() && trusted.as_ref().is_some_and(Vec::is_empty) {
        let why = "unable to load root certificates: unable to parse bytes as PEM block";
        return Err(unreachable(why));
    }
    let provider = Arc::new(ring::default_provider());
    let verifier = Verifier { trusted, known: provider.signature_verification_algorithms };
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(unreachable)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let config = match manners.certificate.clone() {
        Some(own) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => config.with_no_client_auth(),
    };
    Ok(TlsConnector::from(Arc::new(config)))
}

/// TLS with whoever proves to be this host.
pub(super) async fn secure(
    connector: &TlsConnector,
    host: &str,
    connection: Connection,
) -> Result<Connection, CallError> {
    let name = ServerName::try_from(host.to_owned()).map_err(unreachable)?;
    let stream = tokio::io::join(connection.reader, connection.writer);
    let secured = connector.connect(name, stream).await;
    let secured = secured.map_err(|error| unreachable(format!("tls: {error}")))?;
    let (reader, writer) = tokio::io::split(secured);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

#[derive(Debug)]
struct Verifier {
    /// `None`: anybody.
    trusted: Option<Vec<CertificateDer<'static>>>,
    known: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(shown)?;
        if trusted.iter().any(|it| it[..] == shown[..]) {
            check_times(shown, now)?;
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted.iter().cloned());
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                between,
                now,
                self.known.all,
            )?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.known.supported_schemes()
    }
}

fn check_times(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    let (_, parsed) = parsed.map_err(|_| CertificateError::BadEncoding)?;
    let (times, now) = (parsed.validity(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    if now < times.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > times.not_after.timestamp() { Err(CertificateError::Expired) } else { Ok(()) }
}
