//! Machine identity key: one ECDSA P-256 key, generated once and stored as PKCS#8.

use std::fmt;
use std::sync::Arc;

use podium_bootstrap::Fingerprint;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rustls::crypto::ring::sign::any_ecdsa_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot generate an identity key")]
    Generate,
    #[error("the identity key is not a P-256 key in PKCS#8 format")]
    Read(#[source] rustls::Error),
}

/// The private key that identifies a machine to its peers.
#[derive(Clone)]
pub struct NodeKey {
    certified: Arc<CertifiedKey>,
    fingerprint: Fingerprint,
    /// Authenticates messages between copies of this machine.
    pub(crate) clone_secret: hmac::Key,
}

impl NodeKey {
    /// Generates a key and returns its PKCS#8 encoding. Fails if no randomness is available.
    pub fn generate() -> Result<Vec<u8>, IdentityError> {
        let random = SystemRandom::new();
        let generated = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random);
        generated.map(|document| document.as_ref().to_vec()).map_err(|_| IdentityError::Generate)
    }

    /// Parses a key produced by [`NodeKey::generate`].
    pub fn from_pkcs8(pkcs8: &[u8]) -> Result<Self, IdentityError> {
        let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(pkcs8.to_vec()));
        let key = any_ecdsa_type(&der).map_err(IdentityError::Read)?;
        let no_key =
            || IdentityError::Read(rustls::Error::General("cannot derive the public key".into()));
        let public = key.public_key().ok_or_else(no_key)?.to_vec();
        let fingerprint = Fingerprint::from_public_key(&public);
        let certified = Arc::new(CertifiedKey::new(vec![CertificateDer::from(public)], key));
        let secret = [b"podium peer 1: clone probe", pkcs8].concat();
        Ok(Self {
            certified,
            fingerprint,
            clone_secret: hmac::Key::new(hmac::HMAC_SHA256, &secret),
        })
    }

    /// Returns the public key (SubjectPublicKeyInfo, DER).
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.certified.cert.first().map(AsRef::as_ref).unwrap_or_default()
    }

    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    pub(crate) fn certified(&self) -> Arc<CertifiedKey> {
        self.certified.clone()
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "NodeKey({})", self.fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_through_pkcs8() {
        let kept = NodeKey::generate().expect("a key");
        let (one, two) = (NodeKey::from_pkcs8(&kept), NodeKey::from_pkcs8(&kept));
        let (one, two) = (one.expect("a key"), two.expect("a key"));
        assert_eq!(one.public(), two.public());
        assert_eq!(one.public().len(), 91);
        assert_eq!(one.fingerprint(), Fingerprint::from_public_key(two.public()));
        assert!(NodeKey::from_pkcs8(b"nonsense").is_err());
        assert!(!format!("{one:?}").contains("["));
    }
}
