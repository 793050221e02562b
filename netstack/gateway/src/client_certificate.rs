//! Client certificates. The handshake only proves that the client has the key, and each route verifies the chain. A
//! connection or a session that was established for one host therefore gains nothing at another.

use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_std_ext::MutexExt as _;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

use crate::table::CaBundle;

/// How long a verification counts for later requests on the connection.
const CACHE_SECONDS: u64 = 60;

pub(crate) type Verifier = Arc<CaBundle>;

/// The chain that a client presented.
pub(crate) struct PeerCertificate {
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    pub(crate) subject: String,
    pub(crate) issuer: String,
    last_result: Mutex<Option<Verification>>,
}

/// The cached result of verifying a chain.
struct Verification {
    verifier: Verifier,
    at: UnixTime,
    is_valid: bool,
}

impl PeerCertificate {
    pub(crate) fn parse(chain: &[CertificateDer<'static>]) -> Option<Box<Self>> {
        let (leaf, intermediates) = chain.split_first()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(leaf).ok()?;
        let [subject, issuer] = [parsed.subject(), parsed.issuer()].map(format_name);
        Some(Box::new(Self {
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            subject,
            issuer,
            last_result: Mutex::default(),
        }))
    }

    pub(crate) fn verify(&self, verifier: &Verifier, intermediates_max: usize) -> bool {
        let now = UnixTime::now();
        let mut last_result = self.last_result.lock_unpoisoned();
        if let Some(last) = &*last_result
            && Arc::ptr_eq(&last.verifier, verifier)
            && now.as_secs().abs_diff(last.at.as_secs()) < CACHE_SECONDS
        {
            return last.is_valid;
        }
        let intermediates =
            self.intermediates.get(..intermediates_max).unwrap_or(&self.intermediates);
        let is_valid = verifier.accepts(&self.leaf, intermediates, now);
        *last_result = Some(Verification { verifier: Arc::clone(verifier), at: now, is_valid });
        is_valid
    }

    pub(crate) fn format_pem(&self) -> String {
        let lines: Vec<String> = self.leaf.chunks(48).map(|line| STANDARD.encode(line)).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    }
}

/// Formats a name as in RFC 2253, so that no value can pose as another attribute.
fn format_name(name: &X509Name<'_>) -> String {
    let mut attributes: Vec<String> = name.iter_attributes().map(format_attribute).collect();
    attributes.reverse();
    attributes.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let mut text = oid2abbrev(attribute.attr_type(), oid_registry())
        .map_or_else(|_| attribute.attr_type().to_id_string(), str::to_owned);
    text.push('=');
    for byte in attribute.attr_value().data {
        match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' | b'=' => {
                text.extend(['\\', char::from(*byte)]);
            }
            b' '..=b'~' => text.push(char::from(*byte)),
            _ => text += &format!("\\{byte:02X}"),
        }
    }
    text
}

/// Asks for a certificate, and checks only the handshake's signature.
#[derive(Debug)]
pub(crate) struct KeyPossession(pub(crate) WebPkiSupportedAlgorithms);

impl ClientCertVerifier for KeyPossession {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    podium_tls::verify_signatures_with!(0);
}
