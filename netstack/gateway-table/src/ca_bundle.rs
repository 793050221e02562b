//! Verifies client certificates against a CA bundle.
//!
//! webpki checks neither the expiry nor the revocation of a trust anchor. So a CA whose issuer is in the bundle is only
//! an intermediate, and the others are anchors only while they are valid.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

/// The CA certificates and revocation lists that client certificates are verified against.
#[derive(Default)]
pub struct CaBundle {
    /// Each with its validity in seconds since the epoch.
    anchors: Vec<(CertificateDer<'static>, RangeInclusive<i64>)>,
    intermediates: Vec<CertificateDer<'static>>,
    lists: Vec<CertificateRevocationListDer<'static>>,
    last: Mutex<Option<CachedVerifier>>,
}

/// A verifier with the indexes of its anchors.
type CachedVerifier = (Vec<usize>, Arc<dyn ClientCertVerifier>);

impl CaBundle {
    /// Returns `None` if there is no CA, or if a revocation list cannot be read.
    pub(crate) fn parse(pem: &[u8]) -> Option<Self> {
        let lists =
            CertificateRevocationListDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
        let mut bundle = Self { lists, ..Self::default() };
        // The verifier reads only the first list of each CA.
        bundle.lists.sort_by_cached_key(|der| {
            let list = x509_parser::parse_x509_crl(der).ok();
            std::cmp::Reverse(list.map(|(_, list)| {
                (
                    list.last_update().timestamp(),
                    list.crl_number().cloned(),
                    list.iter_revoked_certificates().count(),
                )
            }))
        });
        let encoded: Vec<_> = CertificateDer::pem_slice_iter(pem).flatten().collect();
        let parsed: Vec<_> = encoded
            .iter()
            .filter_map(|der| Some((der, x509_parser::parse_x509_certificate(der).ok()?.1)))
            .collect();
        // A certificate is an intermediate if another one in the bundle issued it, and otherwise a trust anchor.
        for (der, certificate) in &parsed {
            let issuer = certificate.issuer().as_raw();
            if issuer != certificate.subject().as_raw()
                && parsed.iter().any(|(_, other)| other.subject().as_raw() == issuer)
            {
                bundle.intermediates.push((*der).clone());
            } else {
                let validity = certificate.validity();
                bundle.anchors.push((
                    (*der).clone(),
                    validity.not_before.timestamp()..=validity.not_after.timestamp(),
                ));
            }
        }
        bundle.build_verifier((0..bundle.anchors.len()).collect())?;
        Some(bundle)
    }

    /// Whether the leaf has a valid chain to an anchor at the time `now`.
    pub fn accepts(
        &self,
        leaf: &CertificateDer<'static>,
        presented: &[CertificateDer<'static>],
        now: UnixTime,
    ) -> bool {
        let seconds = now.as_secs().cast_signed();
        let valid =
            (0..self.anchors.len()).filter(|index| self.anchors[*index].1.contains(&seconds));
        let intermediates = [presented, &self.intermediates].concat();
        self.build_verifier(valid.collect())
            .is_some_and(|verifier| verifier.verify_client_cert(leaf, &intermediates, now).is_ok())
    }

    /// Returns a verifier that trusts the anchors with these indexes. The last one built is reused for the same
    /// indexes.
    fn build_verifier(&self, anchors: Vec<usize>) -> Option<Arc<dyn ClientCertVerifier>> {
        let mut last = self.last.lock_unpoisoned();
        if let Some((_, verifier)) = last.as_ref().filter(|(cached, _)| *cached == anchors) {
            return Some(Arc::clone(verifier));
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(anchors.iter().map(|index| self.anchors[*index].0.clone()));
        let builder = WebPkiClientVerifier::builder_with_provider(
            roots.into(),
            podium_tls::build_provider().into(),
        );
        let verifier =
            builder.with_crls(self.lists.clone()).enforce_revocation_expiration().build().ok()?;
        *last = Some((anchors, Arc::clone(&verifier)));
        Some(verifier)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
        DnType, IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
    };

    use super::*;

    type Party = CertifiedIssuer<'static, KeyPair>;

    /// The serial number 0 is that of a client.
    fn issue(serial: u64, last_year: i32, issuer: Option<&Party>) -> Party {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(DnType::CommonName, serial.to_string());
        parameters.serial_number = Some(serial.into()).filter(|_| serial > 0);
        parameters.not_after = date_time_ymd(last_year, 12, 31);
        if serial > 0 {
            parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().unwrap();
        match issuer {
            Some(issuer) => Party::signed_by(parameters, key, issuer).unwrap(),
            None => Party::self_signed(parameters, key).unwrap(),
        }
    }

    /// A lower serial number gives a newer list.
    fn revoke(issuer: &Party, serial: u64) -> String {
        let time = date_time_ymd(2000, 1, 1);
        let list = CertificateRevocationListParams {
            this_update: time,
            next_update: date_time_ymd(2099, 1, 1),
            crl_number: (10 - serial).into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: time,
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(issuer).unwrap().pem().unwrap()
    }

    #[test]
    fn every_ca_of_the_chain_must_be_valid_at_the_time_and_not_revoked() {
        let [in_2020, in_2033] = [1_600_000_000, 2_000_000_000]
            .map(|seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds)));
        for (root_year, middle_year, revoked, expected) in [
            (2040, 2040, 9, [true, true]),
            (2025, 2040, 9, [true, false]),
            (2040, 2025, 9, [true, false]),
            (2040, 2040, 2, [false, false]),
        ] {
            let root = issue(1, root_year, None);
            let middle = issue(2, middle_year, Some(&root));
            let client = issue(0, 2040, Some(&middle));
            let pem = [
                middle.pem(),
                root.pem(),
                revoke(&root, 9),
                revoke(&root, revoked),
                revoke(&middle, 9),
            ]
            .concat();
            let bundle = CaBundle::parse(pem.as_bytes()).unwrap();
            assert_eq!(
                [in_2020, in_2033].map(|now| bundle.accepts(client.der(), &[], now)),
                expected
            );
            assert!(CaBundle::parse(middle.pem().as_bytes()).unwrap().accepts(
                client.der(),
                &[],
                in_2020
            ));
        }
    }
}
