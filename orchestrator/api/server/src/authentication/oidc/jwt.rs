//! Signature verification for third-party JWTs (RFC 7515) against a JWKS (RFC 7517, 7518). No I/O.
//!
//! The token's algorithm is accepted only if it fits the key. `none` and symmetric algorithms such as `HS256` are
//! unsupported. Keys embedded in or referenced by a token are ignored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

/// Maximum token length, equal to the header size limit for unauthenticated requests.
const TOKEN_BYTES_MAX: usize = 16 * 1024;
/// Maximum keys tried for a token without a key ID. Each takes up to a millisecond, and providers have two or three.
const TRIED_KEYS_MAX: usize = 4;

/// A parsed JWT whose signature has not been verified.
pub(super) struct Token<'a> {
    header: Header,
    /// The token's payload. Always a JSON object.
    pub(super) claims: Value,
    signed: &'a str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: String,
    /// The `crit` header: extensions that a verifier must understand. None are supported.
    #[serde(default)]
    crit: Vec<String>,
}

/// The keys of a provider.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KeySet(Vec<Key>);

#[derive(Debug, PartialEq, Eq)]
struct Key {
    id: String,
    /// The key's `alg`. Empty if any compatible algorithm is allowed.
    algorithm: String,
    public: PublicKey,
}

#[derive(Debug, PartialEq, Eq)]
enum PublicKey {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
}

impl<'a> Token<'a> {
    /// Splits and decodes a compact JWT. Returns `None` if it is too long, is malformed or has critical extensions.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        if text.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let header: Header = serde_json::from_slice(&decode_base64url(header)?).ok()?;
        let claims: Value = serde_json::from_slice(&decode_base64url(claims)?).ok()?;
        let signature = decode_base64url(signature)?;
        (header.crit.is_empty() && claims.is_object()).then_some(Self {
            header,
            claims,
            signed,
            signature,
        })
    }
}

impl KeySet {
    /// Parses a JWK Set, skipping keys of unsupported types or uses. Returns `None` if it is malformed.
    pub(super) fn read(set: &Value) -> Option<Self> {
        Some(Self(set["keys"].as_array()?.iter().filter_map(Key::read).collect()))
    }

    pub(super) fn has_signed(&self, token: &Token<'_>) -> bool {
        let Header { alg, kid, .. } = &token.header;
        let named = self.0.iter().filter(|key| kid.is_empty() || key.id == *kid);
        let fitting = named.filter(|key| key.algorithm.is_empty() || key.algorithm == *alg);
        fitting.take(TRIED_KEYS_MAX).any(|key| key.public.has_signed(token))
    }
}

impl Key {
    /// Parses a JWK. Returns `None` unless it is a signing key for RSA, P-256 or P-384.
    fn read(key: &Value) -> Option<Self> {
        let text = |field: &str| key[field].as_str().unwrap_or_default();
        let decode_field = |field: &str| decode_base64url(text(field).trim_end_matches('='));
        // Some providers add a leading sign byte.
        let decode_integer =
            |field| Some(decode_field(field)?.into_iter().skip_while(|byte| *byte == 0).collect());
        // The prefix 4 marks an uncompressed point (SEC 1).
        let decode_point = || Some([vec![4], decode_field("x")?, decode_field("y")?].concat());
        let public = match (text("use"), text("kty"), text("crv")) {
            ("" | "sig", "RSA", _) => {
                PublicKey::Rsa { modulus: decode_integer("n")?, exponent: decode_integer("e")? }
            }
            ("" | "sig", "EC", "P-256") => PublicKey::P256(decode_point()?),
            ("" | "sig", "EC", "P-384") => PublicKey::P384(decode_point()?),
            _ => return None,
        };
        Some(Self { id: text("kid").to_owned(), algorithm: text("alg").to_owned(), public })
    }
}

impl PublicKey {
    /// Verifies the token's signature, provided that the token's algorithm fits this type of key.
    fn has_signed(&self, token: &Token<'_>) -> bool {
        let signed = token.signed.as_bytes();
        let signature = &token.signature;
        let verified = match (self, token.header.alg.as_str()) {
            (Self::Rsa { modulus, exponent }, algorithm) => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n: modulus, e: exponent }
                    .verify(parameters, signed, signature)
            }
            (Self::P256(point), "ES256") => {
                UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point)
                    .verify(signed, signature)
            }
            (Self::P384(point), "ES384") => {
                UnparsedPublicKey::new(&signature::ECDSA_P384_SHA384_FIXED, point)
                    .verify(signed, signature)
            }
            _ => return false,
        };
        verified.is_ok()
    }
}

fn decode_base64url(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part).ok()
}

#[cfg(test)]
mod tests;
