//! Interface through which the API server has users' client certificates signed. The `node` daemon implements it,
//! because it holds the CA key.

use crate::status::Status;

/// Issues client certificates for users.
pub trait ClientCertSigner: Send + Sync {
    /// Issues a PEM client certificate for the Person (a Podium user object) with this name and UID, using the key of a
    /// CSR (PKCS#10 in DER).
    ///
    /// # Errors
    /// 400 if the CSR is malformed or not signed with its own key.
    fn certify_person(&self, name: &str, uid: &str, request: &[u8]) -> Result<String, Status>;
}
