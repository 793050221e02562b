//! Access control for stored images: their signatures, and the credentials that have pulled them (KEP-2535).
//!
//! Both are keyed by digest, because an image can be requested under any name. An image without recorded credentials is
//! public: it came from a mirror, an anonymous pull or an archive.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{Store, StoreError, read_record, remove};
use crate::config::Credential;
use crate::reference::Digest;
use crate::signature::{Signature, SignatureRule};

/// Maximum number of credentials recorded per image. Any further credentials are checked with the registry again.
const LOGINS_MAX: usize = 256;

impl Store {
    /// Whether one of the rule's keys has signed the image.
    pub(crate) fn is_signed(&self, image: &Digest, rule: &SignatureRule) -> bool {
        self.signatures(image).iter().any(|signature| rule.accepts(signature, image))
    }

    /// Stores an accepted signature.
    pub(crate) fn add_signature(&self, image: &Digest, new: Signature) -> Result<(), StoreError> {
        let mut signatures = self.signatures(image);
        signatures.push(new);
        self.put_record(&self.root.join("signatures").join(image.hex()), &signatures)
    }

    fn signatures(&self, image: &Digest) -> Vec<Signature> {
        read_record(&self.root.join("signatures").join(image.hex())).unwrap_or_default()
    }

    /// Whether the image is public, or was pulled from `host` with one of these credentials. An unreadable record
    /// denies access.
    pub(crate) fn is_accessible(&self, image: &Digest, host: &str, logins: &[Credential]) -> bool {
        let path = self.logins(image);
        if path.try_exists().is_ok_and(|exists| !exists) {
            return true;
        }
        let hashes: BTreeSet<Digest> = read_record(&path).unwrap_or_default();
        logins.iter().any(|login| hashes.contains(&credential_hash(image, host, login)))
    }

    /// Records that `host` accepted these credentials for the image. Call it before the image is stored.
    pub(crate) fn add_login(
        &self,
        image: &Digest,
        host: &str,
        login: &Credential,
    ) -> Result<(), StoreError> {
        let path = self.logins(image);
        let mut hashes: BTreeSet<Digest> = read_record(&path).unwrap_or_default();
        if hashes.len() >= LOGINS_MAX {
            hashes.clear();
        }
        hashes.insert(credential_hash(image, host, login));
        self.put_record(&path, &hashes)
    }

    /// Marks the image as public.
    pub(crate) fn make_public(&self, image: &Digest) -> Result<(), StoreError> {
        remove(&self.logins(image))
    }

    fn logins(&self, image: &Digest) -> PathBuf {
        self.root.join("logins").join(image.hex())
    }
}

/// The stored hash of a credential.
fn credential_hash(
    image: &Digest,
    host: &str,
    Credential { username, password }: &Credential,
) -> Digest {
    Digest::of(serde_json::json!([image, host, username, password]).to_string().as_bytes())
}
