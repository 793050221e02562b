//! One generation of the cluster CA: its key, its root certificate, and the cross-signatures that link it to earlier
//! roots.
//!
//! Each root cross-signs its successor, and servers present that chain. A client that trusts only an earlier root keeps
//! working, with no loss of security, even after that root is dropped. A root never signs its predecessor, so a dropped
//! key cannot authenticate users.

use anyhow::Context as _;
use podium_api::authentication;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{CaPurpose, no_expiry, not_before};

/// Number of CA rotations that a client may miss and still verify the server. Some clients reject chains longer than
/// six certificates.
const LINEAGE_MAX: usize = 4;

/// A root certificate and its key. Stored as JSON with PEM values; fields may be added.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RootCa {
    key: String,
    pub(super) certificate: String,
    /// Number of earlier roots. It makes each root's subject name unique, which clients need to build chains.
    #[serde(default)]
    generation: u32,
    /// Cross-signed certificates: this root signed by its predecessor, the predecessor signed by the root before it,
    /// and so on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lineage: Vec<String>,
}

impl RootCa {
    /// Generates the first root, or the successor of another.
    pub(super) fn generate(purpose: CaPurpose, predecessor: Option<&Self>) -> anyhow::Result<Self> {
        let key = KeyPair::generate()?;
        let generation =
            predecessor.map_or(0, |predecessor| predecessor.generation.saturating_add(1));
        let name = match generation {
            0 => purpose.name.to_owned(),
            _ => format!("{}-{generation}", purpose.name),
        };
        let mut parameters = CertificateParams::new(Vec::new())?;
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.not_before = not_before()?;
        parameters.not_after = no_expiry()?;
        let certificate = parameters.self_signed(&key)?.pem();
        // The lineage is the chain of cross-signed certificates by which a client that trusts only an earlier root
        // verifies this one.
        let mut lineage = Vec::new();
        if let Some(predecessor) = predecessor {
            parameters.use_authority_key_identifier_extension = true;
            lineage.push(parameters.signed_by(&key, &predecessor.issuer()?)?.pem());
            lineage.extend(predecessor.lineage.iter().take(LINEAGE_MAX - 1).cloned());
        }
        Ok(Self { key: key.serialize_pem(), certificate, generation, lineage })
    }

    pub(super) fn key(&self) -> Result<KeyPair, rcgen::Error> {
        KeyPair::from_pem(&self.key)
    }

    pub(super) fn issuer(&self) -> Result<Issuer<'static, KeyPair>, rcgen::Error> {
        Issuer::from_ca_cert_pem(&self.certificate, self.key()?)
    }

    pub(super) fn der(&self) -> anyhow::Result<CertificateDer<'static>> {
        der(&self.certificate)
    }

    /// SHA-256 of the certificate, as printed by `openssl x509 -fingerprint -sha256`.
    pub(super) fn fingerprint(&self) -> anyhow::Result<String> {
        Ok(authentication::identity(&self.der()?))
    }

    /// Returns the intermediates to present after a certificate signed by this root.
    pub(super) fn lineage(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        self.lineage.iter().map(|pem| der(pem)).collect()
    }

    /// Whether all clients accept a successor that this root has cross-signed. Roots from earlier versions have a path
    /// length constraint, which Go clients enforce.
    pub(super) fn can_cross_sign(&self) -> bool {
        let Ok(der) = self.der() else { return false };
        let Ok((_, certificate)) = X509Certificate::from_der(&der) else { return false };
        let constraints = certificate.basic_constraints().ok().flatten();
        constraints.is_some_and(|extension| extension.value.path_len_constraint.is_none())
    }
}

fn der(pem: &str) -> anyhow::Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).context("cannot parse a CA certificate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_keys_format_matches_its_fixtures() {
        let record = r#"{"key":"new","certificate":"new","generation":2,"lineage":["cross"],
            "others":[{"key":"old","certificate":"old","stage":{"retired":{"until":1}}}]}"#;
        podium_formats::Format::new("ca-keys", 1)
            .json::<RootCa>("key")
            .json_sample::<podium_api::key_rotation::RotationRing<RootCa>>("record", record)
            .check();
    }
}
