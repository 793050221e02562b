//! Certificates for people, as the server gives them out. Who has the authority's key signs them: the node.

use crate::status::Status;

/// See the module.
pub trait ClientCertSigner: Send + Sync {
    /// A certificate, in PEM, by which the API knows the person of this name and uid, for the key of a request (PKCS#10 in DER).
    ///
    /// # Errors
    /// 400 for what is no request, or not signed with its key.
    fn certify_person(&self, name: &str, uid: &str, request: &[u8]) -> Result<String, Status>;
}
