//! Verifies a certificate against a CA that Podium created, except for its validity period. Connections by kubeconfig
//! check that too.
//!
//! A voter issues its certificate by its own clock, and a cluster with a wrong clock must still come up. Expiry adds no
//! protection here, because the certificate's key exists only where the CA key does.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, Error, RootCertStore};

#[derive(Debug)]
struct AnyTimeVerifier {
    verifier: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

pub(super) fn trust(roots: RootCertStore) -> anyhow::Result<Arc<dyn ServerCertVerifier>> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
    Ok(Arc::new(AnyTimeVerifier { verifier, algorithms }))
}

impl ServerCertVerifier for AnyTimeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify_at =
            |time| self.verifier.verify_server_cert(leaf, intermediates, name, ocsp, time);
        match verify_at(now) {
            Err(Error::InvalidCertificate(
                CertificateError::ExpiredContext { not_after: time, .. }
                | CertificateError::NotValidYetContext { not_before: time, .. },
            )) => verify_at(time),
            result => result,
        }
    }

    podium_tls::verify_signatures_with!(algorithms);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn time_is_ignored_but_name_and_issuer_are_not() {
        let [own, other] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed(["n1".to_owned()]).unwrap().cert);
        let verifier = trust(crate::https::parse_roots(&own.pem()).unwrap()).unwrap();
        for seconds in [0, 1 << 37] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            let accepts = |leaf, name: &str| {
                verifier.verify_server_cert(leaf, &[], &name.try_into().unwrap(), &[], now).is_ok()
            };
            assert_eq!(
                [accepts(own.der(), "n1"), accepts(own.der(), "n2"), accepts(other.der(), "n1")],
                [true, false, false]
            );
        }
    }
}
