//! Certificates with their private keys, as TLS Secrets hold them.

mod p521_key;

use std::fmt;

use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

/// A chain of certificates and its key, in PEM.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Certificate {
    /// The certificate chain in PEM, leaf certificate first.
    pub chain: Vec<u8>,
    /// The private key.
    pub key: Vec<u8>,
}

/// The reason why a [`Certificate`] is unusable. The messages name the keys of a TLS Secret.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("tls.crt contains no PEM certificate")]
    NoCertificate,
    #[error("tls.key contains no PEM private key")]
    NoKey,
    #[error(
        "tls.key must be an RSA key of 2048 to 4096 bits, or a P-256, P-384, P-521 or Ed25519 key"
    )]
    UnsupportedKey,
    #[error("tls.crt is not an X.509 certificate")]
    NotX509,
    #[error("tls.key is not the key of tls.crt")]
    KeyMismatch,
}

impl Certificate {
    /// Parses the chain and the key, and checks that they belong together.
    pub fn load(&self) -> Result<CertifiedKey, CertificateError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.chain).collect();
        let chain =
            chain.ok().filter(|chain| !chain.is_empty()).ok_or(CertificateError::NoCertificate)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(|_| CertificateError::NoKey)?;
        let key = rustls::crypto::ring::sign::any_supported_type(&key)
            .ok()
            .or_else(|| p521_key::load(&key));
        let key = key.ok_or(CertificateError::UnsupportedKey)?;
        // rustls would refuse the X.509 v1 certificates of `openssl x509 -req`.
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|_| CertificateError::NotX509)?;
        if key.public_key().as_deref() != Some(leaf.public_key().raw) {
            return Err(CertificateError::KeyMismatch);
        }
        Ok(CertifiedKey::new(chain, key))
    }

    /// Checks that the chain and key are usable.
    pub fn check(&self) -> Result<(), CertificateError> {
        self.load().map(drop)
    }

    /// Whether the certificate is valid for a host name.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        CertificateDer::from_pem_slice(&self.chain).is_ok_and(|leaf| is_valid_for_host(&leaf, host))
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate").finish_non_exhaustive()
    }
}

/// Whether a leaf certificate is valid for a host name.
#[must_use]
pub fn is_valid_for_host(leaf: &CertificateDer<'_>, host: &str) -> bool {
    let parsed = ParsedCertificate::try_from(leaf).ok().zip(ServerName::try_from(host).ok());
    parsed.is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
}
