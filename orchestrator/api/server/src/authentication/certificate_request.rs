//! Parser for the request in a CertificateSigningRequest (CSR): base64-encoded PEM of PKCS#10 (RFC 2986).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::ParsedExtension;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};
use x509_parser::x509::X509Name;

/// The signer name for API client certificates.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// A certificate signing request (CSR) whose signature has been verified against its own key. All fields are DER.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    /// The requested subject.
    pub subject: Vec<u8>,
    /// The SubjectPublicKeyInfo.
    pub key: Vec<u8>,
    /// The value of the extension `subjectAltName`, if there is one.
    pub alternative_names: Option<Vec<u8>>,
}

/// CSR parse error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Invalid base64, PEM or PEM label.
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    Form,
    /// The content is not PKCS#10.
    #[error("cannot parse the certificate request as PKCS#10")]
    Unreadable,
    /// The CSR is not signed with its own key, or uses an unknown algorithm.
    #[error("the certificate request's signature does not match its public key")]
    Signature,
}

impl CertificateRequest {
    /// Parses `spec.request`.
    ///
    /// # Errors
    /// Fails if the CSR is malformed or not signed with its own key.
    pub fn read(text: &str) -> Result<Self, RequestError> {
        let pem = STANDARD.decode(text).map_err(|_| RequestError::Form)?;
        let (_, pem) = parse_x509_pem(&pem).map_err(|_| RequestError::Form)?;
        if pem.label != "CERTIFICATE REQUEST" {
            return Err(RequestError::Form);
        }
        Self::from_der(&pem.contents)
    }

    /// Parses a DER request, as used for pod certificates.
    ///
    /// # Errors
    /// Fails if the CSR is malformed or not signed with its own key.
    pub fn from_der(der: &[u8]) -> Result<Self, RequestError> {
        let parsed = X509CertificationRequest::from_der(der);
        let (_, request) = parsed.map_err(|_| RequestError::Unreadable)?;
        request.verify_signature().map_err(|_| RequestError::Signature)?;
        let info = &request.certification_request_info;
        let extensions =
            info.iter_attributes().filter_map(|attribute| match attribute.parsed_attribute() {
                ParsedCriAttribute::ExtensionRequest(requested) => Some(&requested.extensions),
                _ => None,
            });
        let names = extensions.flatten().find(|extension| {
            matches!(extension.parsed_extension(), ParsedExtension::SubjectAlternativeName(_))
        });
        Ok(Self {
            subject: info.subject.as_raw().to_vec(),
            key: info.subject_pki.raw.to_vec(),
            alternative_names: names.map(|extension| extension.value.to_vec()),
        })
    }

    /// Returns the subject's organizations, which become the user's groups.
    #[must_use]
    pub fn organizations(&self) -> Vec<String> {
        let Ok((_, subject)) = X509Name::from_der(&self.subject) else { return Vec::new() };
        let organizations =
            subject.iter_organization().filter_map(|organization| organization.as_str().ok());
        organizations.map(str::to_owned).collect()
    }
}
