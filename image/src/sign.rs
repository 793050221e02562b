//! Signatures of images: Ed25519 over [`podium_init::os_image::signed_line`], as `openssl pkeyutl -sign -rawin` makes them too.
//!
//! Keys are PKCS #8 in PEM (RFC 8410), which is what `openssl genpkey -algorithm ed25519` writes.

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_init::os_image::signed_line;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use sha2::{Digest as _, Sha256};

/// Everything in front of the 32 secret bytes.
const HEAD: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// Everything in front of the 32 bytes of a public key.
const PUBLIC_HEAD: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
const LABEL: &str = "PRIVATE KEY";

/// Whoever has it can have machines run anything.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

/// A new key, as PEM.
///
/// # Errors
/// The system gives no random numbers.
pub fn new_key() -> anyhow::Result<String> {
    let secret: [u8; 32] =
        ring::rand::generate(&SystemRandom::new()).map_err(|error| anyhow!("{error}"))?.expose();
    let body = STANDARD.encode([HEAD.as_slice(), &secret].concat());
    Ok(format!("-----BEGIN {LABEL}-----\n{body}\n-----END {LABEL}-----\n"))
}

/// What is between the two lines of PEM.
pub(crate) fn der_of(pem: &str) -> anyhow::Result<Vec<u8>> {
    let body: String = pem.lines().filter(|line| !line.starts_with("-----")).collect();
    STANDARD.decode(body.trim()).context("the key is no PEM")
}

impl SigningKey {
    /// Reads a key.
    ///
    /// # Errors
    /// It is none, or another kind of key.
    pub fn read(pem: &str) -> anyhow::Result<Self> {
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der_of(pem)?)
            .map_err(|error| anyhow!("the key is not Ed25519: {error}"))?;
        Ok(Self(pair))
    }

    /// What belongs into `cluster.upgradeKeys`.
    pub fn public(&self) -> String {
        STANDARD.encode(self.0.public_key())
    }

    /// The same as openssl reads it.
    pub(crate) fn public_pem(&self) -> String {
        let body = STANDARD.encode([PUBLIC_HEAD.as_slice(), self.0.public_key().as_ref()].concat());
        format!("-----BEGIN PUBLIC KEY-----\n{body}\n-----END PUBLIC KEY-----\n")
    }

    /// The signature of a release's checksums, 64 bytes. They begin with a digest, so it is never one of an image.
    pub(crate) fn sign_sums(&self, text: &str) -> Vec<u8> {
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
    fn a_signature_is_of_the_image_s_digest_and_of_this_key() {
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
    fn a_key_of_openssl_is_read() {
        let pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n-----END PRIVATE KEY-----\n";
        let key = SigningKey::read(pem).expect("a key");
        assert_eq!(key.public(), "Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=");
        assert!(SigningKey::read("nonsense").is_err());
    }
}
