//! For whom an image that is here may be used: who has signed it, and which logins its registry has given it to (KEP-2535).
//!
//! Both go by the image's digest, as it can be asked for under any name. An image of which no logins are noted is for everybody: a mirror
//! has given it, or its registry without a login, or it came in an archive.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::{Store, StoreError, read_record, remove};
use crate::config::Credential;
use crate::reference::Digest;
use crate::signature::{Signature, SignatureRule};

/// Of one image. Who has more asks the registry again.
const LOGINS_MAX: usize = 256;

impl Store {
    /// Whether one of the rule's keys has signed the image.
    pub(crate) fn is_signed(&self, image: &Digest, rule: &SignatureRule) -> bool {
        self.signatures(image).iter().any(|signature| rule.accepts(signature, image))
    }

    /// Keeps a signature that has counted.
    pub(crate) fn add_signature(&self, image: &Digest, new: Signature) -> Result<(), StoreError> {
        let mut all = self.signatures(image);
        all.push(new);
        self.put_record(&self.root.join("signatures").join(image.hex()), &all)
    }

    fn signatures(&self, image: &Digest) -> Vec<Signature> {
        read_record(&self.root.join("signatures").join(image.hex())).unwrap_or_default()
    }

    /// Whether the image is for everybody, or for one of these logins at `host`. If that cannot be read, it is for nobody.
    pub(crate) fn is_for(&self, image: &Digest, host: &str, logins: &[Credential]) -> bool {
        let path = self.logins(image);
        if path.try_exists().is_ok_and(|exists| !exists) {
            return true;
        }
        let known: BTreeSet<Digest> = read_record(&path).unwrap_or_default();
        logins.iter().any(|login| known.contains(&mark(image, host, login)))
    }

    /// Notes that `host` has given the image to this login. To be done before the image is here.
    pub(crate) fn add_login(
        &self,
        image: &Digest,
        host: &str,
        login: &Credential,
    ) -> Result<(), StoreError> {
        let path = self.logins(image);
        let mut known: BTreeSet<Digest> = read_record(&path).unwrap_or_default();
        if known.len() >= LOGINS_MAX {
            known.clear();
        }
        known.insert(mark(image, host, login));
        self.put_record(&path, &known)
    }

    /// Makes the image one for everybody.
    pub(crate) fn open_to_all(&self, image: &Digest) -> Result<(), StoreError> {
        remove(&self.logins(image))
    }

    fn logins(&self, image: &Digest) -> PathBuf {
        self.root.join("logins").join(image.hex())
    }
}

/// What is kept of a login.
fn mark(image: &Digest, host: &str, Credential { username, password }: &Credential) -> Digest {
    Digest::of(serde_json::json!([image, host, username, password]).to_string().as_bytes())
}
