//! One key of an authority with its certificate, and the one that follows it.
//!
//! A root signs its successor, and servers show that with their own certificates. So a client that knows only an earlier root goes on,
//! also when that was dropped: it has no less than before. The other way round nothing leads, so a dropped key makes nobody a user.

use anyhow::Context as _;
use podium_api::authentication;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{CaPurpose, beginning, never};

/// A client may be so many roots behind. Some follow no chain of more than six.
const LINEAGE_MAX: usize = 4;

/// As it is kept: JSON, whose fields may grow; all in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RootCa {
    key: String,
    pub(super) certificate: String,
    /// How many were before it. Each has a name of its own, by which clients find it.
    #[serde(default)]
    generation: u32,
    /// Its certificate by the root before it, that one's by the one before, and so on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lineage: Vec<String>,
}

impl RootCa {
    /// The first, or the one after another.
    pub(super) fn make(purpose: CaPurpose, after: Option<&Self>) -> anyhow::Result<Self> {
        let key = KeyPair::generate()?;
        let generation = after.map_or(0, |before| before.generation.saturating_add(1));
        let name = match generation {
            0 => purpose.name.to_owned(),
            _ => format!("{}-{generation}", purpose.name),
        };
        let mut parameters = CertificateParams::new(Vec::new())?;
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.distinguished_name.push(DnType::CommonName, name);
        (parameters.not_before, parameters.not_after) = (beginning()?, never()?);
        let certificate = parameters.self_signed(&key)?.pem();
        let mut lineage = Vec::new();
        if let Some(before) = after {
            parameters.use_authority_key_identifier_extension = true;
            lineage.push(parameters.signed_by(&key, &before.issuer()?)?.pem());
            lineage.extend(before.lineage.iter().take(LINEAGE_MAX - 1).cloned());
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

    /// SHA-256 of its certificate, as `openssl x509 -fingerprint -sha256` has it.
    pub(super) fn fingerprint(&self) -> anyhow::Result<String> {
        Ok(authentication::identity(&self.der()?))
    }

    /// What is shown behind a certificate that it has signed.
    pub(super) fn lineage(&self) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        self.lineage.iter().map(|pem| der(pem)).collect()
    }

    /// Whether all clients follow it to its successor. Roots of earlier versions say that no authority comes below them, and those in Go
    /// take that at its word.
    pub(super) fn leads_on(&self) -> bool {
        let Ok(der) = self.der() else { return false };
        let Ok((_, certificate)) = X509Certificate::from_der(&der) else { return false };
        let constraints = certificate.basic_constraints().ok().flatten();
        constraints.is_some_and(|it| it.value.path_len_constraint.is_none())
    }
}

fn der(pem: &str) -> anyhow::Result<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes()).context("a certificate of the authority")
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
