//! Server certificate verification.
//!
//! A certificate must be valid for the server's name and the current time, and either chain to a trusted certificate or
//! be one itself. Go and OpenSSL accept the second case; plain webpki rejects it if the certificate has `CA:TRUE`,
//! which is what `openssl req -x509` produces.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, OtherError,
    RootCertStore, SignatureScheme,
};
use x509_parser::extensions::GeneralName;

/// The server certificates that a client accepts. The default accepts none.
#[derive(Clone, Debug, Default)]
pub struct TrustStore {
    /// The trusted certificates, which clones share.
    certificates: Arc<Vec<CertificateDer<'static>>>,
    skip_verify: bool,
    /// If not empty, the certificate must have one of these names instead of the server name.
    subject_alt_names: Vec<String>,
}

/// A CA bundle is empty or not in PEM format.
#[derive(Debug, thiserror::Error)]
#[error("the CA bundle contains no PEM certificate")]
pub struct NoCertificate;

#[derive(Debug, thiserror::Error)]
#[error(
    "a certificate of the server is signed with an unsupported algorithm; use Ed25519, or SHA-256 to SHA-512 with RSA, P-256, P-384 or P-521"
)]
struct UnsupportedAlgorithm;

impl TrustStore {
    /// The operating system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. They are read on each call, so that
    /// an idle node does not keep them in memory.
    #[must_use]
    pub fn system() -> Self {
        Self {
            certificates: rustls_native_certs::load_native_certs().certs.into(),
            ..Self::default()
        }
    }

    /// Only the certificates of a PEM bundle.
    ///
    /// # Errors
    /// The bundle contains none.
    pub fn only(pem: impl AsRef<[u8]>) -> Result<Self, NoCertificate> {
        let trust = Self::default().and(pem);
        if trust.certificates.is_empty() { Err(NoCertificate) } else { Ok(trust) }
    }

    /// Accepts any server certificate. The connection is encrypted, but the server is not authenticated.
    #[must_use]
    pub fn skip_verify() -> Self {
        Self { skip_verify: true, ..Self::default() }
    }

    /// Adds the certificates of a PEM bundle, which may be empty.
    #[must_use]
    pub fn and(mut self, pem: impl AsRef<[u8]>) -> Self {
        Arc::make_mut(&mut self.certificates)
            .extend(CertificateDer::pem_slice_iter(pem.as_ref()).flatten());
        self
    }

    /// Identifies the server by any of these DNS names or URIs, if there are any. The server name is then used only for
    /// SNI.
    #[must_use]
    pub fn with_subject_alt_names(self, subject_alt_names: Vec<String>) -> Self {
        Self { subject_alt_names, ..self }
    }

    /// Builds a TLS client configuration without a client certificate.
    #[must_use]
    pub fn client_config(self) -> ClientConfig {
        self.builder().with_no_client_auth()
    }

    /// Starts a TLS client configuration to which the caller adds a client certificate.
    #[must_use]
    pub fn builder(self) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        let provider = Arc::new(crate::build_provider());
        let algorithms = provider.signature_verification_algorithms;
        ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { trust: self, algorithms }))
    }
}

/// The server certificate verifier. With `skip_verify`, handshake signatures are not checked either: a signature by an
/// unknown key proves nothing, and checking it would reject the X.509 v1 certificates that `openssl x509 -req`
/// produces.
#[derive(Debug)]
struct Verifier {
    trust: TrustStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trust.skip_verify {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(leaf)?;
        if self.trust.certificates.iter().any(|trusted| trusted[..] == leaf[..]) {
            check_validity(leaf, now)?;
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(self.trust.certificates.iter().cloned());
            let algorithms = self.algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                algorithms,
            )
            .map_err(|error| clarify(error, leaf))?;
        }
        let has_name = |name: &String| match ServerName::try_from(name.as_str()) {
            Ok(name) => verify_server_name(&parsed, &name).is_ok(),
            Err(_) => has_literal_name(leaf, name),
        };
        if self.trust.subject_alt_names.is_empty() {
            verify_server_name(&parsed, name)?;
        } else if !self.trust.subject_alt_names.iter().any(has_name) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.trust.skip_verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.trust.skip_verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Replaces two unhelpful errors. webpki reports an untrusted self-signed certificate as `CaUsedAsEndEntity`, which
/// does not tell the user to trust it, and an unsupported algorithm as arrays of bytes.
fn clarify(error: Error, leaf: &[u8]) -> Error {
    if let Error::InvalidCertificate(
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
    ) = error
    {
        return Error::Other(OtherError(Arc::new(UnsupportedAlgorithm)));
    }
    let is_self_signed_ca = x509_parser::parse_x509_certificate(leaf)
        .is_ok_and(|(_, leaf)| leaf.is_ca() && leaf.subject() == leaf.issuer());
    if is_self_signed_ca { CertificateError::UnknownIssuer.into() } else { error }
}

/// Returns whether the certificate lists exactly this URI or wildcard.
fn has_literal_name(certificate: &[u8], name: &str) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else { return false };
    let Ok(Some(extension)) = parsed.subject_alternative_name() else { return false };
    let expected =
        if name.starts_with("*.") { GeneralName::DNSName(name) } else { GeneralName::URI(name) };
    extension.value.general_names.contains(&expected)
}

fn check_validity(certificate: &[u8], now: UnixTime) -> Result<(), CertificateError> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    let (_, parsed) = parsed.map_err(|_| CertificateError::BadEncoding)?;
    let validity = parsed.validity();
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > validity.not_after.timestamp() { Err(CertificateError::Expired) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the results for a certificate that OpenSSL has signed, and for the same one with a damaged signature.
    fn verify(curve: &str, hash: &str) -> [Result<(), String>; 2] {
        let directory = tempfile::tempdir().unwrap();
        for options in [
            "-subj /CN=ca -keyout ca.key -out ca",
            "-subj /CN=a -keyout key -out leaf -CA ca -CAkey ca.key -addext basicConstraints=CA:FALSE",
        ] {
            let arguments = format!(
                "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:{curve} -{hash} -addext subjectAltName=DNS:a.test {options}"
            );
            let output = Command::new("openssl")
                .args(arguments.split(' '))
                .current_dir(&directory)
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let trust = TrustStore::only(std::fs::read(directory.path().join("ca")).unwrap()).unwrap();
        let verifier = Verifier {
            trust,
            algorithms: crate::build_provider().signature_verification_algorithms,
        };
        [0, 1].map(|damage| {
            let mut leaf =
                CertificateDer::from_pem_file(directory.path().join("leaf")).unwrap().to_vec();
            *leaf.last_mut().unwrap() ^= damage;
            let result = verifier.verify_server_cert(
                &leaf.into(),
                &[],
                &"a.test".try_into().unwrap(),
                &[],
                UnixTime::now(),
            );
            result.map(drop).map_err(|error| error.to_string())
        })
    }

    #[test]
    fn every_curve_is_verified_with_every_hash_that_go_accepts() {
        for curve in ["P-256", "P-384", "P-521"] {
            for hash in ["sha256", "sha384", "sha512"] {
                assert!(matches!(verify(curve, hash), [Ok(()), Err(_)]), "{curve} {hash}");
            }
        }
        assert!(
            verify("P-256", "sha224")[0].as_ref().unwrap_err().contains("unsupported algorithm")
        );
    }
}
