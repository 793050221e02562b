//! Who has to have signed an image, and whether they have. Pure.
//!
//! Signatures are cosign's, made with a key: ECDSA P-256 over SHA-256. Certificates, logs of transparency and times in them are not looked at,
//! and neither is the name under which the image was signed. They are kept as they came and checked at each use, so a key that is taken
//! out of the config counts for nothing from then on.
//!
//! Specifications: cosign's signature specification (simple signing); Sigstore's bundle, DSSE and in-toto's statement.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::reference::{Digest, Reference};

/// An uncompressed point of P-256, with which its SubjectPublicKeyInfo ends.
const POINT_BYTES: usize = 65;
const STATEMENT: &str = "application/vnd.in-toto+json";
/// Other statements of the same key say something of an image, as what is wrong with it, and not that it may run.
const SIGNS: &str = "https://sigstore.dev/cosign/sign/v1";

/// Who has to have signed some images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignatureRule {
    /// `*`, a registry, or a path in one, in lower case. Of the rules that an image falls under, the longest counts.
    pub images: String,
    /// One of them has to have signed: SubjectPublicKeyInfo in DER, ECDSA P-256. With none, no signature is needed.
    pub keys: Vec<Vec<u8>>,
}

/// A signature, and what it is of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Signature {
    pub(crate) form: PayloadFormat,
    /// JSON.
    pub(crate) payload: String,
    /// ASN.1, in base64.
    pub(crate) signature: String,
}

/// How a payload says which image it is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PayloadFormat {
    /// Under the tag `sha256-….sig`.
    Simple,
    /// In a bundle that refers to the image.
    Statement,
}

/// The rule for an image, if it needs a signature.
pub(crate) fn rule_for<'a>(
    rules: &'a [SignatureRule],
    reference: &Reference,
) -> Option<&'a SignatureRule> {
    let name = plain(&format!("{}/{}", reference.host(), reference.repository()));
    let fitting = rules.iter().map(|rule| (plain(&rule.images), rule));
    let fitting = fitting.filter(|(prefix, _)| prefix == "*/" || name.starts_with(prefix));
    let longest = fitting.max_by_key(|(prefix, _)| prefix.len());
    longest.map(|(_, rule)| rule).filter(|rule| !rule.keys.is_empty())
}

/// With a slash at its end, and one spelling of its host.
fn plain(name: &str) -> String {
    format!("{name}/").to_ascii_lowercase().replacen(":443/", "/", 1)
}

impl SignatureRule {
    /// Whether this says, by one of the keys, that the image of that digest may run.
    pub(crate) fn accepts(&self, signed: &Signature, image: &Digest) -> bool {
        let Ok(signature) = STANDARD.decode(&signed.signature) else { return false };
        let message = signed.message();
        let has_signed = |key: &Vec<u8>| {
            let point = key.last_chunk::<POINT_BYTES>().map_or(&[][..], |point| point);
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point);
            key.verify(message.as_bytes(), &signature).is_ok()
        };
        self.keys.iter().any(has_signed) && signed.is_of(image)
    }
}

impl Signature {
    /// The one that a bundle has.
    pub(crate) fn in_bundle(bundle: &[u8]) -> Option<Self> {
        let bundle: Value = serde_json::from_slice(bundle).unwrap_or_default();
        let envelope = &bundle["dsseEnvelope"];
        let payload =
            String::from_utf8(STANDARD.decode(envelope["payload"].as_str()?).ok()?).ok()?;
        let signature = envelope["signatures"][0]["sig"].as_str()?.to_owned();
        Some(Self { form: PayloadFormat::Statement, payload, signature })
    }

    /// What was signed.
    fn message(&self) -> String {
        let payload = &self.payload;
        match self.form {
            PayloadFormat::Simple => payload.clone(),
            PayloadFormat::Statement => {
                format!("DSSEv1 {} {STATEMENT} {} {payload}", STATEMENT.len(), payload.len())
            }
        }
    }

    fn is_of(&self, image: &Digest) -> bool {
        let said: Value = serde_json::from_str(&self.payload).unwrap_or_default();
        match self.form {
            PayloadFormat::Simple => {
                let critical = &said["critical"];
                critical["type"] == "cosign container image signature"
                    && critical["image"]["docker-manifest-digest"] == image.as_str()
            }
            PayloadFormat::Statement => {
                let mut subjects = said["subject"].as_array().into_iter().flatten();
                said["predicateType"] == SIGNS
                    && subjects.any(|subject| subject["digest"]["sha256"] == image.hex())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As cosign 3.0.4 has signed one image, in both forms.
    #[test]
    fn what_cosign_has_signed_counts_for_that_image_alone() {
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
    fn the_longest_rule_counts_however_the_host_is_spelled() {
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
