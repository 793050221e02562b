//! OS image signing: Ed25519 over [`podium_init::os_image::signed_line`], compatible with
//! `openssl pkeyutl -sign -rawin`.
//!
//! Keys are PEM-encoded PKCS #8 (RFC 8410), as written by `openssl genpkey -algorithm ed25519`.

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_init::os_image::signed_line;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use sha2::{Digest as _, Sha256};

/// DER prefix of the 32-byte private key.
const HEAD: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// DER prefix of the 32-byte public key.
const PUBLIC_HEAD: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
const LABEL: &str = "PRIVATE KEY";

/// Private key for signing OS images. Its holder can run arbitrary code on machines that trust it.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

/// Generates a key in PEM format.
///
/// # Errors
/// Fails if the system's random number generator fails.
pub fn new_key() -> anyhow::Result<String> {
    let secret: [u8; 32] =
        ring::rand::generate(&SystemRandom::new()).map_err(|error| anyhow!("{error}"))?.expose();
    let body = STANDARD.encode([HEAD.as_slice(), &secret].concat());
    Ok(format!("-----BEGIN {LABEL}-----\n{body}\n-----END {LABEL}-----\n"))
}

/// Decodes the body of a PEM file.
pub(crate) fn decode_pem(pem: &str) -> anyhow::Result<Vec<u8>> {
    let body: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
    STANDARD.decode(body.trim()).context("the key is not valid PEM")
}

impl SigningKey {
    /// Parses a PEM-encoded Ed25519 private key.
    pub fn read(pem: &str) -> anyhow::Result<Self> {
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&decode_pem(pem)?)
            .map_err(|error| anyhow!("the key is not Ed25519: {error}"))?;
        Ok(Self(pair))
    }

    /// Returns the public key in the format of `cluster.upgradeKeys`.
    pub fn public(&self) -> String {
        STANDARD.encode(self.0.public_key())
    }

    /// Returns the public key in PEM format, for openssl.
    pub(crate) fn public_pem(&self) -> String {
        let body = STANDARD.encode([PUBLIC_HEAD.as_slice(), self.0.public_key().as_ref()].concat());
        format!("-----BEGIN PUBLIC KEY-----\n{body}\n-----END PUBLIC KEY-----\n")
    }

    /// Returns the 64-byte signature of a release's checksum file. That file starts with a digest, so the signature is
    /// never valid for an image.
    pub(crate) fn sign_checksums(&self, text: &str) -> Vec<u8> {
        self.0.sign(text.as_bytes()).as_ref().to_vec()
    }

    /// The signature of an image.
    pub fn sign(&self, image: &[u8]) -> String {
        let line = signed_line(&Sha256::digest(image).into());
        STANDARD.encode(self.0.sign(line.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use ring::signature::{ED25519, UnparsedPublicKey};

    use super::*;

    #[test]
    fn signature_is_bound_to_image_digest_and_key() {
        let key = SigningKey::read(&new_key().expect("a key")).expect("readable");
        let signature = STANDARD.decode(key.sign(b"an image")).expect("base64");
        let public = STANDARD.decode(key.public()).expect("base64");
        assert_eq!(public.len(), podium_init::config::UPGRADE_KEY_BYTES);
        let digest = crate::bytes::sha256_hex(b"an image");
        let line = format!("podium os image sha256:{digest}");
        let public = UnparsedPublicKey::new(&ED25519, public);
        assert!(public.verify(line.as_bytes(), &signature).is_ok());
        assert!(public.verify(b"podium os image sha256:", &signature).is_err());
    }

    /// The first key of RFC 8410, section 10.3.
    #[test]
    fn openssl_key_is_parsed() {
        let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n-----END PRIVATE KEY-----\n";
        let key = SigningKey::read(pem).expect("a key");
        assert_eq!(key.public(), "Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=");
        assert!(SigningKey::read("nonsense").is_err());
    }
}
