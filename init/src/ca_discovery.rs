//! Token-based CA discovery (compare kubeadm's token discovery): lets a client that has only the cluster token obtain
//! the cluster's CA certificate.
//!
//! The client connects to any node's API without trusting its certificate, sends a fresh nonce, and receives the CA
//! certificate with a proof: an HMAC-SHA256 of [`statement`], keyed with the token. The statement includes the server
//! certificate of this TLS connection (the `tls-server-end-point` channel binding of RFC 5929). A man in the middle
//! must present a different certificate, and so cannot relay a real node's proof. The token is never sent.
//!
//! This module defines the shared format; client and server compute the HMAC themselves.

/// Discovery endpoint, served without a client certificate.
pub const PATH: &str = "/podium/v1/authority";
/// The query parameter that carries the nonce, in base64url without padding.
pub const NONCE_PARAMETER: &str = "nonce";
/// A nonce's length.
pub const NONCE_BYTES: usize = 32;
/// JSON response field with the CA certificate in PEM format.
pub const CERTIFICATE_FIELD: &str = "certificate";
/// JSON response field with the proof, in unpadded base64url.
pub const PROOF_FIELD: &str = "proof";

/// Builds the HMAC input, which binds `nonce` to the server and CA certificates. The digests are SHA-256 of the DER
/// certificates.
pub fn statement(
    nonce: &[u8; NONCE_BYTES],
    server_digest: &[u8; 32],
    authority_digest: &[u8; 32],
) -> Vec<u8> {
    [b"podium authority v1\0".as_slice(), nonce, server_digest, authority_digest].concat()
}
