//! The keys that sign tokens: ECDSA on P-256 with SHA-256, `ES256` of RFC 7518.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::error::{KeyRejected, Unspecified};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _,
    UnparsedPublicKey,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::Claims;
use crate::key_rotation::{Entry, RotationRing};

const ALGORITHM: &str = "ES256";
/// The `typ` header of service account tokens.
const TOKEN_TYPE: &str = "JWT";
/// Maximum token length; longer tokens are rejected without parsing. A token holds only a few object names and
/// audiences.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// Error from loading or generating signing keys.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The stored record is malformed.
    #[error("cannot parse the token-signing keys: {0}")]
    Unreadable(#[from] serde_json::Error),
    /// The record has no keys.
    #[error("there is no token-signing key")]
    None,
    #[error("invalid token-signing key: {0}")]
    Rejected(String),
    #[error("cannot generate a token-signing key")]
    Made,
}

impl From<Unspecified> for KeyError {
    fn from(_: Unspecified) -> Self {
        Self::Made
    }
}

impl From<KeyRejected> for KeyError {
    fn from(reason: KeyRejected) -> Self {
        Self::Rejected(reason.to_string())
    }
}

/// Stored form of the signing keys. It is JSON, so later releases can add fields.
#[derive(Serialize, Deserialize)]
struct StoredKeys {
    /// The keys. The first one signs new tokens.
    keys: Vec<Entry<StoredKey>>,
}

/// Stored form of one key.
#[derive(Serialize, Deserialize)]
pub struct StoredKey {
    /// The private key, as base64-encoded PKCS#8.
    private: String,
}

impl StoredKey {
    /// Generates a key. Fails only if the random number generator does.
    pub fn generate() -> Result<Self, KeyError> {
        let key =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new())?;
        Ok(Self { private: STANDARD.encode(key) })
    }

    /// Returns the key ID (`kid`), or an error if the key is invalid.
    pub fn id(&self) -> Result<String, KeyError> {
        Key::read(self).map(|key| key.id)
    }

    /// Parses the stored set of signing keys. Fails if it is empty or malformed.
    pub fn ring(record: &[u8]) -> Result<RotationRing<Self>, KeyError> {
        let mut keys = serde_json::from_slice::<StoredKeys>(record)?.keys.into_iter();
        Ok(RotationRing { signer: keys.next().ok_or(KeyError::None)?, others: keys.collect() })
    }

    /// Serializes a key ring for the store. Not expected to fail.
    pub fn record(
        RotationRing { signer, others }: RotationRing<Self>,
    ) -> Result<Vec<u8>, KeyError> {
        Ok(serde_json::to_vec(&StoredKeys {
            keys: std::iter::once(signer).chain(others).collect(),
        })?)
    }
}

/// Token signing and verification keys.
pub struct Keys(Vec<Key>);

struct Key {
    id: String,
    pair: EcdsaKeyPair,
}

impl fmt::Debug for Keys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.0.iter().map(|key| &key.id)).finish()
    }
}

#[derive(Deserialize)]
struct Header<'a> {
    alg: &'a str,
    #[serde(default)]
    kid: &'a str,
    typ: &'a str,
}

impl Keys {
    /// Generates the store record for a key set with one new key. Fails only if the random number generator does.
    pub fn make() -> Result<Vec<u8>, KeyError> {
        StoredKey::record(RotationRing::with_single_key(StoredKey::generate()?, None))
    }

    /// Loads a stored record. Fails if it has no keys or an invalid one.
    pub fn read(record: &[u8]) -> Result<Self, KeyError> {
        let ring = StoredKey::ring(record)?;
        ring.entries().map(|entry| Key::read(&entry.key)).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the key IDs, with the signing key first.
    #[must_use]
    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(|key| key.id.clone()).collect()
    }

    /// Returns the unverified key ID from a token's header.
    #[must_use]
    pub fn key_id_of(token: &str) -> Option<String> {
        let header = URL_SAFE_NO_PAD.decode(token.split_once('.')?.0).ok()?;
        serde_json::from_slice::<Header<'_>>(&header).ok().map(|header| header.kid.to_owned())
    }

    /// Signs a service account token. Fails only if the random number generator does.
    pub fn sign(&self, claims: &Claims) -> Result<String, KeyError> {
        self.sign_as(TOKEN_TYPE, claims)
    }

    /// Signs a token with the given `typ` header.
    pub(crate) fn sign_as(
        &self,
        token_type: &str,
        claims: &impl Serialize,
    ) -> Result<String, KeyError> {
        let key = self.0.first().ok_or(KeyError::None)?;
        let header = json!({"alg": ALGORITHM, "kid": key.id, "typ": token_type});
        let encode = |text: &str| URL_SAFE_NO_PAD.encode(text);
        let signed =
            format!("{}.{}", encode(&header.to_string()), encode(&serde_json::to_string(claims)?));
        let signature = key.pair.sign(&SystemRandom::new(), signed.as_bytes())?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Verifies a service account token's signature and returns its claims.
    #[must_use]
    pub fn open(&self, token: &str) -> Option<Claims> {
        self.verify_as(TOKEN_TYPE, token)
    }

    /// Verifies a token with the given `typ` header. Rejects other types.
    pub(crate) fn verify_as<Payload: DeserializeOwned>(
        &self,
        token_type: &str,
        token: &str,
    ) -> Option<Payload> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let header = decode(header)?;
        let header: Header<'_> = serde_json::from_slice(&header).ok()?;
        let signature = decode(signature)?;
        let key = self.0.iter().find(|key| key.id == header.kid && header.typ == token_type)?;
        let public = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key.pair.public_key());
        if header.alg != ALGORITHM || public.verify(signed.as_bytes(), &signature).is_err() {
            return None;
        }
        serde_json::from_slice(&decode(claims)?).ok()
    }

    /// Returns the public keys as a JWK Set (RFC 7517) for external verifiers.
    #[must_use]
    pub fn public(&self) -> Value {
        let keys: Vec<Value> = self.0.iter().map(Key::public).collect();
        json!({"keys": keys})
    }
}

impl Key {
    fn read(stored: &StoredKey) -> Result<Self, KeyError> {
        let private = STANDARD.decode(&stored.private);
        let private = private.map_err(|error| KeyError::Rejected(error.to_string()))?;
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &private, &random)?;
        let id = URL_SAFE_NO_PAD.encode(Sha256::digest(pair.public_key()));
        Ok(Self { id, pair })
    }

    fn public(&self) -> Value {
        // An uncompressed point is a tag byte followed by the two coordinates.
        let point = self.pair.public_key().as_ref();
        let (x, y) = point.get(1..).unwrap_or_default().split_at(point.len() / 2);
        json!({
            "use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": ALGORITHM,
            "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::BoundObjects;
    use super::*;

    fn claims() -> Claims {
        Claims {
            aud: vec!["a".to_owned()],
            exp: 2,
            iat: 1,
            iss: "i".to_owned(),
            jti: "j".to_owned(),
            bound: BoundObjects { namespace: "ns".to_owned(), ..BoundObjects::default() },
            nbf: 1,
            sub: "s".to_owned(),
        }
    }

    fn new() -> Keys {
        Keys::read(&Keys::make().expect("a record")).expect("a key")
    }

    /// Replaces one segment of a token.
    fn with(token: &str, place: usize, part: &str) -> String {
        let mut parts: Vec<&str> = token.split('.').collect();
        parts[place] = part;
        parts.join(".")
    }

    #[test]
    fn only_correctly_signed_tokens_verify() {
        let keys = new();
        let token = keys.sign(&claims()).expect("signed");
        assert_eq!(keys.open(&token), Some(claims()));
        assert_eq!(new().open(&token), None, "another cluster's");
        let greedy = Claims { sub: "admin".to_owned(), ..claims() };
        let text = |value: &str| URL_SAFE_NO_PAD.encode(value);
        let other = text(&serde_json::to_string(&greedy).expect("JSON"));
        let unsigned = text(&json!({"alg": "none", "kid": keys.0[0].id}).to_string());
        for forged in [
            with(&token, 1, &other),
            with(&token, 0, &unsigned),
            with(&with(&token, 0, &unsigned), 2, ""),
            with(&token, 2, &text(&"x".repeat(64))),
            "a.b".to_owned(),
            String::new(),
            format!("{token}{}", "x".repeat(TOKEN_BYTES_MAX)),
        ] {
            assert_eq!(keys.open(&forged), None, "{forged}");
        }
    }

    #[test]
    fn previous_signing_key_still_verifies() {
        let (old, new) = (Keys::make().expect("a record"), Keys::make().expect("a record"));
        let before = Keys::read(&old).expect("a key").sign(&claims()).expect("signed");
        let mut both: Value = serde_json::from_slice(&new).expect("JSON");
        let old: Value = serde_json::from_slice(&old).expect("JSON");
        both["keys"].as_array_mut().expect("keys").push(old["keys"][0].clone());
        let both = Keys::read(both.to_string().as_bytes()).expect("two keys");
        assert_eq!(both.open(&before), Some(claims()));
        let after = both.sign(&claims()).expect("signed");
        assert_eq!(Keys::read(&new).expect("a key").open(&after), Some(claims()));
        let public = both.public();
        assert_eq!(public["keys"].as_array().map(Vec::len), Some(2));
        assert_eq!(public["keys"][0]["x"].as_str().map(str::len), Some(43), "32 bytes");
        assert_eq!(public["keys"][0]["y"].as_str().map(str::len), Some(43), "32 bytes");
    }

    #[test]
    fn original_key_and_token_formats_stay_readable() {
        // Fixture: a record in the original format, and a token that OpenSSL signed with its key.
        let record = br#"{"keys":[{"private":"MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg/EvfbJp+6i9NeXEJzgSeJNz0PT5z3e5hmQv7f9h2sPShRANCAATJm2aKC5L0ND1B0wh0x9nJYcHEJ879xxt+kvBr8x1msruP4N2kU8ajqKK6quGyV2TXGU05eEVzVV6NDEgJ5DYz"}]}"#;
        let token = "eyJhbGciOiJFUzI1NiIsImtpZCI6IlRwZm8yNllfckhxbWgtZ0w5WGh5UUhSSUJkOXBLdkluSkhPVW9NclBFY0kiLCJ0eXAiOiJKV1QifQ.\
            eyJhdWQiOlsiYSJdLCJleHAiOjIsImlhdCI6MSwiaXNzIjoiaSIsImp0aSI6ImoiLCJrdWJlcm5ldGVzLmlvIjp7Im5hbWVzcGFjZSI6Im5zIiwic2VydmljZWFjY291bnQiOnsibmFtZSI6IiJ9fSwibmJmIjoxLCJzdWIiOiJzIn0.\
            m7u-7h-gzrEsvCGRoaBg0reF2EvlCD_VBZBTcuGgt3qcIDBii6WnsSCnz8UwAI-GfYH5_HHOZ1D6p4fWNijEuw";
        let keys = Keys::read(record).expect("a key");
        assert_eq!(keys.open(token), Some(claims()));
        assert!(matches!(Keys::read(br#"{"keys":[]}"#), Err(KeyError::None)));
        assert!(matches!(Keys::read(&record[..record.len() - 1]), Err(KeyError::Unreadable(_))));
    }

    #[test]
    fn token_keys_format_matches_its_fixtures() {
        let record = r#"{"keys":[{"private":"key","stage":{"signs":{"since":1}}}]}"#;
        podium_formats::Format::new("token-keys", 1)
            .json::<StoredKey>("key")
            .json::<crate::key_rotation::KeyPhase>("stage")
            .json_sample::<StoredKeys>("record", record)
            .check();
    }
}
