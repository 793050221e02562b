//! What a CertificateSigningRequest asks for: PKCS#10 (RFC 2986) in PEM, in base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use x509_parser::cri_attributes::ParsedCriAttribute;
use x509_parser::extensions::ParsedExtension;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{FromDer as _, X509CertificationRequest};
use x509_parser::x509::X509Name;

/// Signs certificates by which people and programs are clients of the API.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// A request whose sender has shown that the key is theirs. Its parts are DER.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateRequest {
    /// Whom the certificate is to name.
    pub subject: Vec<u8>,
    /// The SubjectPublicKeyInfo.
    pub key: Vec<u8>,
    /// The value of the extension `subjectAltName`, if there is one.
    pub alternative_names: Option<Vec<u8>>,
}

/// Why something is no request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Not the text that it should be.
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    Form,
    /// Something else is inside.
    #[error("the request cannot be read")]
    Unreadable,
    /// Somebody else's key, or an algorithm that is not known.
    #[error("the request is not signed with its key")]
    Signature,
}

impl CertificateRequest {
    /// Reads what stands in `spec.request`.
    ///
    /// # Errors
    /// When it is no request, or was not signed with its own key.
    pub fn read(text: &str) -> Result<Self, RequestError> {
        let pem = STANDARD.decode(text).map_err(|_| RequestError::Form)?;
        let (_, pem) = parse_x509_pem(&pem).map_err(|_| RequestError::Form)?;
        if pem.label != "CERTIFICATE REQUEST" {
            return Err(RequestError::Form);
        }
        Self::from_der(&pem.contents)
    }

    /// Reads a request that is not wrapped in PEM, as those for pods are.
    ///
    /// # Errors
    /// The same.
    pub fn from_der(der: &[u8]) -> Result<Self, RequestError> {
        let read = X509CertificationRequest::from_der(der);
        let (_, request) = read.map_err(|_| RequestError::Unreadable)?;
        request.verify_signature().map_err(|_| RequestError::Signature)?;
        let info = &request.certification_request_info;
        let extensions = info.iter_attributes().filter_map(|it| match it.parsed_attribute() {
            ParsedCriAttribute::ExtensionRequest(requested) => Some(&requested.extensions),
            _ => None,
        });
        let is_names =
            |it: &ParsedExtension<'_>| matches!(it, ParsedExtension::SubjectAlternativeName(_));
        let names = extensions.flatten().find(|it| is_names(it.parsed_extension()));
        Ok(Self {
            subject: info.subject.as_raw().to_vec(),
            key: info.subject_pki.raw.to_vec(),
            alternative_names: names.map(|it| it.value.to_vec()),
        })
    }

    /// The groups that the certificate would name.
    #[must_use]
    pub fn organizations(&self) -> Vec<String> {
        let Ok((_, subject)) = X509Name::from_der(&self.subject) else { return Vec::new() };
        let organizations = subject.iter_organization().filter_map(|it| it.as_str().ok());
        organizations.map(str::to_owned).collect()
    }
}
