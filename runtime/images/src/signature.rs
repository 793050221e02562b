//! Image signature policy and verification, as pure functions.
//!
//! Signatures are key-based cosign signatures: ECDSA P-256 over SHA-256. Certificates, transparency logs, timestamps
//! and the signed image name are ignored. Signatures are stored unchanged and verified at each use, so removing a key
//! from the config takes effect at once.
//!
//! Specifications: cosign's simple signing, the Sigstore bundle, DSSE and the in-toto statement.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::reference::{Digest, Reference};

/// The size of the uncompressed P-256 point at the end of a SubjectPublicKeyInfo.
const POINT_BYTES: usize = 65;
const STATEMENT: &str = "application/vnd.in-toto+json";
/// The predicate type of a signature. Other attestations by the same key, such as vulnerability reports, do not approve
/// an image.
const SIGN_PREDICATE: &str = "https://sigstore.dev/cosign/sign/v1";

/// The signing keys required for a set of images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignatureRule {
    /// The images that the rule applies to: `*`, a registry or a repository prefix, in lower case. The longest match
    /// applies.
    pub images: String,
    /// The accepted ECDSA P-256 keys, as DER SubjectPublicKeyInfo. If empty, no signature is required.
    pub keys: Vec<Vec<u8>>,
}

/// A signature with its payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Signature {
    pub(crate) form: PayloadFormat,
    /// The signed payload, in JSON.
    pub(crate) payload: String,
    /// The signature: ASN.1, in base64.
    pub(crate) signature: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PayloadFormat {
    /// Cosign's simple signing format, stored under the tag `sha256-….sig`.
    Simple,
    /// An in-toto statement in a Sigstore bundle.
    Statement,
}

/// Returns the rule that applies to an image, or `None` if the image needs no signature.
pub(crate) fn rule_for<'a>(
    rules: &'a [SignatureRule],
    reference: &Reference,
) -> Option<&'a SignatureRule> {
    let name = normalize(&format!("{}/{}", reference.host(), reference.repository()));
    let matching = rules.iter().map(|rule| (normalize(&rule.images), rule));
    let matching = matching.filter(|(prefix, _)| prefix == "*/" || name.starts_with(prefix));
    let longest = matching.max_by_key(|(prefix, _)| prefix.len());
    longest.map(|(_, rule)| rule).filter(|rule| !rule.keys.is_empty())
}

/// Normalizes the host and appends a slash.
fn normalize(name: &str) -> String {
    format!("{name}/").to_ascii_lowercase().replacen(":443/", "/", 1)
}

impl SignatureRule {
    /// Whether the signature is by one of the rule's keys and covers this image.
    pub(crate) fn accepts(&self, signed: &Signature, image: &Digest) -> bool {
        let Ok(signature) = STANDARD.decode(&signed.signature) else { return false };
        let message = signed.message();
        let has_signed = |key: &Vec<u8>| {
            let point = key.last_chunk::<POINT_BYTES>().map_or(&[][..], |point| point);
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point);
            key.verify(message.as_bytes(), &signature).is_ok()
        };
        self.keys.iter().any(has_signed) && signed.covers(image)
    }
}

impl Signature {
    /// Extracts the signature from a Sigstore bundle.
    pub(crate) fn in_bundle(bundle: &[u8]) -> Option<Self> {
        let bundle: Value = serde_json::from_slice(bundle).ok()?;
        let envelope = &bundle["dsseEnvelope"];
        let payload =
            String::from_utf8(STANDARD.decode(envelope["payload"].as_str()?).ok()?).ok()?;
        let signature = envelope["signatures"][0]["sig"].as_str()?.to_owned();
        Some(Self { form: PayloadFormat::Statement, payload, signature })
    }

    /// Returns the message that the signature covers.
    fn message(&self) -> String {
        let payload = &self.payload;
        match self.form {
            PayloadFormat::Simple => payload.clone(),
            PayloadFormat::Statement => {
                format!("DSSEv1 {} {STATEMENT} {} {payload}", STATEMENT.len(), payload.len())
            }
        }
    }

    /// Whether the payload is a signature's, and names this image.
    fn covers(&self, image: &Digest) -> bool {
        let Ok(payload) = serde_json::from_str::<Value>(&self.payload) else { return false };
        match self.form {
            PayloadFormat::Simple => {
                let critical = &payload["critical"];
                critical["type"] == "cosign container image signature"
                    && critical["image"]["docker-manifest-digest"] == image.as_str()
            }
            PayloadFormat::Statement => {
                let mut subjects = payload["subject"].as_array().into_iter().flatten();
                payload["predicateType"] == SIGN_PREDICATE
                    && subjects.any(|subject| subject["digest"]["sha256"] == image.hex())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fixtures are signatures by cosign 3.0.4, in both formats.
    #[test]
    fn cosign_signature_is_valid_only_for_its_image() {
        let key = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEsidxvWMVmKomY1i4EBLncXvDVdMhBt3qHU/LXlhMVxyjkWqfI0X+klN0NCV72tB5lyro7WcC0EaBAIGkR8DIHA==";
        let payload = r#"{"critical":{"identity":{"docker-reference":"127.0.0.1:5000/app"},"image":{"docker-manifest-digest":"sha256:53b9639b258ae3697dd7638ec7cd4e9f6945e9673a277e57dfba09c21848cb4f"},"type":"cosign container image signature"},"optional":null}"#;
        let signature = "MEUCIQDRMPbdexx89y2NyjJQjOsfaZ6mGLFadDu3MGxznnJsxwIgJCTEH2ihW8SvqWDzBZkJRXWpzGGv/lrUmUCU2XftFko=";
        let bundle = br#"{"mediaType":"application/vnd.dev.sigstore.bundle.v0.3+json", "verificationMaterial":{"publicKey":{"hint":"P0JckLVDQb94XNHOBRHb6+s8rxCKdEwFx7dkcEJlwYk="}}, "dsseEnvelope":{"payload":"eyJfdHlwZSI6Imh0dHBzOi8vaW4tdG90by5pby9TdGF0ZW1lbnQvdjEiLCAic3ViamVjdCI6W3siZGlnZXN0Ijp7InNoYTI1NiI6IjUzYjk2MzliMjU4YWUzNjk3ZGQ3NjM4ZWM3Y2Q0ZTlmNjk0NWU5NjczYTI3N2U1N2RmYmEwOWMyMTg0OGNiNGYifSwgImFubm90YXRpb25zIjp7fX1dLCAicHJlZGljYXRlVHlwZSI6Imh0dHBzOi8vc2lnc3RvcmUuZGV2L2Nvc2lnbi9zaWduL3YxIn0=", "payloadType":"application/vnd.in-toto+json", "signatures":[{"sig":"MEUCIQDekkTcv0T6AgHaOuF1fuk1a9+DRiMdNHDPjhPrdEc+ewIgCCfj5xXRJV9cOxgdjOWHbF9992OJPVmYPMwHwzNRV+A="}]}}"#;
        let image = "sha256:53b9639b258ae3697dd7638ec7cd4e9f6945e9673a277e57dfba09c21848cb4f";
        let rule =
            SignatureRule { images: "*".to_owned(), keys: vec![STANDARD.decode(key).unwrap()] };
        let simple = Signature {
            form: PayloadFormat::Simple,
            payload: payload.into(),
            signature: signature.into(),
        };
        for signed in [simple, Signature::in_bundle(bundle).unwrap()] {
            assert!(rule.accepts(&signed, &image.parse().unwrap()), "{:?}", signed.form);
            assert!(!rule.accepts(&signed, &Digest::of(b"another")));
        }
    }

    #[test]
    fn longest_rule_applies_for_any_host_spelling() {
        let rule = |images: &str, keys| SignatureRule {
            images: images.to_owned(),
            keys: vec![Vec::new(); keys],
        };
        let rules =
            [rule("a.b/team", 1), rule("*", 1), rule("a.b", 0), rule("docker.io/library", 0)];
        for (image, expected) in [
            ("a.b/team/app", Some("a.b/team")),
            ("a.b/team:1", Some("a.b/team")),
            ("A.B:443/team/app", Some("a.b/team")),
            ("a.b/teams/app", None),
            ("a.bc/team", Some("*")),
            ("busybox", None),
            ("other/busybox", Some("*")),
        ] {
            let found = rule_for(&rules, &image.parse().unwrap());
            assert_eq!(found.map(|rule| rule.images.as_str()), expected, "{image}");
        }
    }
}
