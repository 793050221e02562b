//! The backup encryption key. Only the administrator and the voters (control-plane machines) hold it; voters already
//! have access to everything in a backup.
//!
//! ```text
//!   encrypted object:
//!   format │ 32-byte HMAC of name, format and contents │ ChaCha20-Poly1305 ciphertext, keyed from that HMAC
//! ```
//!
//! No derived key encrypts two different plaintexts, so no random nonce is needed. Encryption is deterministic, which
//! lets a worker recognize the entries it already has. The name is authenticated too, so objects cannot be swapped.
//! Each purpose has its own derived key.

use std::fmt;
use std::io::{Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::hmac;

use crate::error::BackupError;
use crate::format::{ContentId, OBJECT_BYTES_MAX};

const LABEL: &str = "podium-backup-key-1:";
/// Format tag of an uncompressed object. The tag values are persisted.
const PLAIN: u8 = 1;
const DEFLATED: u8 = 2;

#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

impl Key {
    /// Creates a key from cryptographically random bytes.
    #[must_use]
    pub fn new(random: [u8; 32]) -> Self {
        Self(random)
    }

    /// Parses the output of [`Key::text`].
    pub fn parse(text: &[u8]) -> Result<Self, BackupError> {
        let encoded = text.trim_ascii().strip_prefix(LABEL.as_bytes()).ok_or(BackupError::NoKey)?;
        // The decoder's error would quote a part of the secret.
        let bytes = URL_SAFE_NO_PAD.decode(encoded).map_err(|_| BackupError::NoKey)?;
        bytes.try_into().map(Self).map_err(|_| BackupError::NoKey)
    }

    /// Encodes the secret key as one line of text.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{LABEL}{}\n", URL_SAFE_NO_PAD.encode(self.0))
    }

    /// Returns a non-secret identifier of the key.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        hex::encode(&self.derive("fingerprint", &[])[..8])
    }

    /// Returns the access token for downloading the backup copy that a worker holds. The token cannot decrypt anything.
    #[must_use]
    pub fn download_token(&self) -> [u8; 32] {
        self.derive("ticket", &[])
    }

    /// Returns a chunk's ID. The hash is keyed, so that guessed contents cannot be confirmed without the key.
    pub(crate) fn id(&self, contents: &[u8]) -> ContentId {
        ContentId(self.derive("id", &[contents]))
    }

    /// Encrypts an object. Compression makes the size leak information about the contents.
    pub(crate) fn seal(&self, name: &str, contents: &[u8], may_compress: bool) -> Vec<u8> {
        let compressed = if may_compress { deflate(contents) } else { None };
        let (format, contents) = match &compressed {
            Some(compressed) => (DEFLATED, compressed.as_slice()),
            None => (PLAIN, contents),
        };
        let salt = self.derive("salt", &[name.as_bytes(), &[0, format], contents]);
        let mut sealed = [&[format], &salt[..], contents].concat();
        let associated_data = Aad::from([&[format], name.as_bytes()].concat());
        let body = &mut sealed[1 + salt.len()..];
        let tag =
            self.cipher(&salt).seal_in_place_separate_tag(only_nonce(), associated_data, body);
        sealed.extend_from_slice(tag.expect("no object has 256 GiB").as_ref());
        sealed
    }

    /// Authenticates and decrypts an object that was encrypted under this name.
    pub(crate) fn open(&self, name: &str, mut sealed: Vec<u8>) -> Result<Vec<u8>, BackupError> {
        let damaged = || BackupError::Damaged(name.to_owned());
        let (header, body) = sealed.split_first_chunk_mut::<33>().ok_or_else(damaged)?;
        let associated_data = Aad::from([&header[..1], name.as_bytes()].concat());
        let opened = self.cipher(&header[1..]).open_in_place(only_nonce(), associated_data, body);
        let contents = opened.map_err(|_| damaged())?;
        match header[0] {
            PLAIN => Ok(contents.to_vec()),
            DEFLATED => inflate(contents).ok_or_else(damaged),
            _ => Err(BackupError::Unknown(name.to_owned())),
        }
    }

    fn cipher(&self, salt: &[u8]) -> LessSafeKey {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.derive("seal", &[salt]));
        LessSafeKey::new(key.expect("it takes 32 bytes"))
    }

    pub(crate) fn derive(&self, purpose: &str, parts: &[&[u8]]) -> [u8; 32] {
        let purpose_key =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), purpose.as_bytes());
        let mut mac =
            hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, purpose_key.as_ref()));
        for part in parts {
            mac.update(part);
        }
        mac.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Key({})", self.fingerprint())
    }
}

/// Returns the constant nonce, which is safe because each key is used only once.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Compresses the contents. Returns `None` if that saves no space.
fn deflate(contents: &[u8]) -> Option<Vec<u8>> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(contents).ok()?;
    encoder.finish().ok().filter(|compressed| compressed.len() < contents.len())
}

fn inflate(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut contents = Vec::new();
    let mut decoder =
        DeflateDecoder::new(compressed).take((OBJECT_BYTES_MAX as u64).saturating_add(1));
    let length = decoder.read_to_end(&mut contents).ok()?;
    (length <= OBJECT_BYTES_MAX).then_some(contents)
}

/// Parses the output of [`hex`].
pub(crate) fn parse_hex<const BYTES: usize>(digits: &str) -> Option<[u8; BYTES]> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if digits.len() != 2 * BYTES || !digits.bytes().all(is_digit) {
        return None;
    }
    let mut bytes = [0; BYTES];
    for (index, byte) in bytes.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * index..][..2], 16).ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_same_key_name_and_ciphertext() {
        let (key, contents) = (Key::new([1; 32]), b"swordfish".repeat(20));
        for pack in [false, true] {
            let sealed = key.seal("a", &contents, pack);
            assert_eq!(sealed.len() < contents.len(), pack);
            assert!(!sealed.windows(9).any(|it| it == b"swordfish"));
            assert_eq!(key.open("a", sealed.clone()).expect("opened"), contents);
            assert!(key.open("b", sealed.clone()).is_err());
            assert!(Key::new([2; 32]).open("a", sealed.clone()).is_err());
            for at in 0..sealed.len() {
                let mut flipped = sealed.clone();
                flipped[at] ^= 1;
                assert!(matches!(key.open("a", flipped), Err(BackupError::Damaged(_))), "{at}");
                assert!(key.open("a", sealed[..at].to_vec()).is_err(), "{at}");
            }
        }
    }

    #[test]
    fn key_round_trips_as_text_and_is_redacted_in_debug() {
        let key = Key::new([7; 32]);
        assert_eq!(Key::parse(key.text().as_bytes()).expect("a key"), key);
        assert!(Key::parse(&key.text().as_bytes()[..40]).is_err());
        assert_eq!(format!("{key:?}"), format!("Key({})", key.fingerprint()));
    }
}
