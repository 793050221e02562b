//! Validation of the `imageSignatures` rules in the machine config.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{Validator, is_p256};
use crate::config::{ImageSignatures, document};

impl Validator<'_> {
    /// Validates the `imageSignatures` rules and parses their public keys.
    pub(super) fn image_signatures(
        &mut self,
        rules: Vec<document::ImageSignatures>,
    ) -> Vec<ImageSignatures> {
        let mut seen = BTreeSet::new();
        let mut checked = Vec::new();
        for (index, rule) in rules.into_iter().enumerate() {
            let field = |name: &str| format!("imageSignatures[{index}].{name}");
            let images = rule.images;
            if !is_prefix(&images) {
                let expected = "must be *, a registry as docker.io, or a path in one as docker.io/library, without a tag";
                self.problem(field("images"), format!("{expected}, found {images:?}"));
            } else if !seen.insert(images.clone()) {
                let reason = format!("{images} is listed twice: merge its keys into one entry");
                self.problem(field("images"), reason);
            }
            let has_keys = !rule.keys.is_empty();
            let allows_unsigned = rule.unsigned.unwrap_or_default();
            if has_keys == allows_unsigned {
                self.problem(field("keys"), "either keys or `unsigned: true` is needed, not both");
            }
            let mut keys = Vec::new();
            for (number, pem) in rule.keys.iter().enumerate() {
                match public_key(pem) {
                    Some(key) => keys.push(key),
                    None => self.problem(
                        field(&format!("keys[{number}]")),
                        "must be a single PEM-encoded ECDSA P-256 public key, as in cosign.pub",
                    ),
                }
            }
            checked.push(ImageSignatures { images, keys });
        }
        checked
    }
}

/// Returns true if a fully qualified image reference can start with this text. Any other rule would silently match
/// nothing.
fn is_prefix(text: &str) -> bool {
    let mut parts = text.split('/');
    let host = parts.next().unwrap_or_default();
    let is_plain = |part: &str, punctuation: &str| {
        let fits =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || punctuation.contains(c);
        !part.is_empty() && part.chars().all(fits)
    };
    let is_host = (host.contains(['.', ':']) || host == "localhost") && host != "index.docker.io";
    text == "*" || (is_host && is_plain(host, ".-:") && parts.all(|part| is_plain(part, "._-")))
}

fn public_key(pem: &str) -> Option<Vec<u8>> {
    let body = pem.trim().strip_prefix("-----BEGIN PUBLIC KEY-----")?;
    let body: String = body.strip_suffix("-----END PUBLIC KEY-----")?.split_whitespace().collect();
    STANDARD.decode(body).ok().filter(|der| is_p256(der))
}
