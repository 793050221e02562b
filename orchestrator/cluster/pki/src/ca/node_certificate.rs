//! Node client certificates (the counterpart of kubelet client certificates). The private keys never leave the nodes.
//!
//! The subject also names the machine's identity key, so that the API can distinguish it from a later machine with the
//! same name.
//!
//! A node sends a PKCS#10 request (RFC 2986) to prove key possession. All other request fields are ignored, because the
//! session's identity key authenticates the node. The certificate is for client authentication only, so a compromised
//! node cannot impersonate the API server.

use podium_api::authentication;
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use time::OffsetDateTime;

use super::{CertificateAuthority, not_before};

/// Node certificate lifetime. It is short because a removed machine keeps its certificate until expiry. A node that was
/// off for longer renews with its identity key.
pub(crate) const LIFE: time::Duration = time::Duration::days(30);
/// Maximum size of a CSR. One for a P-256 key takes about 200 bytes.
const REQUEST_BYTES_MAX: usize = 4096;

/// An error from issuing a certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertifyError {
    #[error("the certificate request has {0} bytes, above the limit of {REQUEST_BYTES_MAX}")]
    Large(usize),
    #[error("the certificate request is malformed or is not signed with its key")]
    Request(#[source] rcgen::Error),
    #[error("the key must be ECDSA P-256")]
    Algorithm,
    #[error("cannot sign the certificate")]
    Sign(#[source] rcgen::Error),
    #[error("cannot compute the certificate's validity period")]
    Date(#[source] anyhow::Error),
}

/// Builds a node's certificate subject. It includes the identity, so it differs from that of a later machine with the
/// same name.
fn subject(node: &str, identity: String) -> DistinguishedName {
    let mut subject = super::subject(node);
    subject.push(uid(), identity);
    subject
}

/// The subject attribute (UID) that distinguishes successive machines with the same name.
pub(super) fn uid() -> DnType {
    DnType::CustomDnType(authentication::UID_ATTRIBUTE.to_vec())
}

impl CertificateAuthority {
    /// Issues a PEM certificate to the named node, which has authenticated with the public key `identity`.
    pub(crate) fn certify(
        &self,
        node: &str,
        identity: &[u8],
        request: &[u8],
    ) -> Result<String, CertifyError> {
        self.certify_until(node, identity, request, OffsetDateTime::now_utc().saturating_add(LIFE))
    }

    /// Issues a node certificate with an explicit expiry.
    pub(crate) fn certify_until(
        &self,
        node: &str,
        identity: &[u8],
        request: &[u8],
        until: OffsetDateTime,
    ) -> Result<String, CertifyError> {
        let subject = subject(node, authentication::identity(identity));
        self.certify_client(subject, request, until)
    }

    /// Issues a PEM certificate for a request's key. The caller must have authenticated the requester as the subject.
    pub(super) fn certify_client(
        &self,
        subject: DistinguishedName,
        request: &[u8],
        until: OffsetDateTime,
    ) -> Result<String, CertifyError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(CertifyError::Large(request.len()));
        }
        let request = CertificateSigningRequestParams::from_der(&request.into())
            .map_err(CertifyError::Request)?;
        if *request.public_key.algorithm() != PKCS_ECDSA_P256_SHA256 {
            return Err(CertifyError::Algorithm);
        }
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = subject;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        parameters.not_before = not_before().map_err(CertifyError::Date)?;
        parameters.not_after = until;
        super::identify_keys(&mut parameters);
        let issuer = self.roots().signer.key.issuer().map_err(CertifyError::Sign)?;
        let certificate = parameters.signed_by(&request.public_key, &issuer);
        Ok(certificate.map_err(CertifyError::Sign)?.pem())
    }
}

impl podium_uplink::worker::NodeCertSigner for CertificateAuthority {
    fn certify_node(&self, node: &str, key: &[u8], request: &[u8]) -> Result<String, String> {
        self.certify(node, key, request)
            .map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }
}

#[cfg(test)]
mod tests {
    use podium_api::User;
    use podium_api::authentication::client_certificate::AdminKey;
    use rcgen::{IsCa, KeyPair, PublicKeyData as _, SanType};
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    use x509_parser::prelude::{FromDer as _, X509Certificate};

    use super::*;

    fn greedy(key: &KeyPair) -> Vec<u8> {
        let mut wanted = CertificateParams::default();
        wanted.distinguished_name.push(DnType::CommonName, "admin");
        wanted.distinguished_name.push(DnType::OrganizationName, "system:masters");
        wanted.subject_alt_names = vec![SanType::IpAddress([10, 77, 0, 11].into())];
        wanted.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        wanted.is_ca = IsCa::ExplicitNoCa;
        wanted.serialize_request(key).expect("a request").der().to_vec()
    }

    #[test]
    fn node_certificate_ignores_requested_privileges() {
        let (authority, key) = (
            CertificateAuthority::make(crate::ca::CLUSTER).expect("made"),
            KeyPair::generate().expect("a key"),
        );
        let pem = authority.certify("n4", &[4], &greedy(&key)).expect("certified");
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
        let (_, certificate) = X509Certificate::from_der(&der).expect("a certificate");
        let user = authentication::client_certificate::user_of(
            Some(std::slice::from_ref(&der)),
            &AdminKey(vec![1]),
        );
        let node = User::node("n4", None);
        assert_eq!(user, User { uid: Some(authentication::identity(&[4])), ..node });
        assert_eq!(certificate.public_key().raw, key.subject_public_key_info());
        assert!(certificate.subject_alternative_name().expect("readable").is_none());
        assert!(!certificate.is_ca());
        let usage = certificate.extended_key_usage().expect("readable").expect("there").value;
        assert!(usage.client_auth && !usage.server_auth && !usage.any);
        let der = authority.der().expect("a certificate");
        let (_, issuer) = X509Certificate::from_der(&der).expect("a certificate");
        assert!(certificate.verify_signature(Some(issuer.public_key())).is_ok());
        let until = certificate.validity().not_after.to_datetime();
        let left = until - OffsetDateTime::now_utc();
        assert!(left > LIFE - time::Duration::HOUR && left <= LIFE, "{left}");
    }

    #[test]
    fn certificate_request_must_prove_key_possession() {
        let (authority, key) = (
            CertificateAuthority::make(crate::ca::CLUSTER).expect("made"),
            KeyPair::generate().expect("a key"),
        );
        let mut forged = greedy(&key);
        let last = forged.len() - 1;
        forged[last] ^= 1;
        assert!(matches!(authority.certify("n4", &[4], &forged), Err(CertifyError::Request(_))));
        assert!(matches!(
            authority.certify("n4", &[4], b"nonsense"),
            Err(CertifyError::Request(_))
        ));
        assert!(matches!(
            authority.certify("n4", &[4], &[0; 5000]),
            Err(CertifyError::Large(5000))
        ));
        let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
        assert!(matches!(
            authority.certify("n4", &[4], &greedy(&other)),
            Err(CertifyError::Algorithm)
        ));
    }
}
