//! The set of valid admin keys, and their rotation. An admin key is a key pair that identifies the cluster administrator. The set consists
//! of the key in the machine config and the keys in the store, minus revoked keys. No I/O.
//!
//! ```text
//!   an admin adds a key ──► both keys are valid ──► a request with the new key revokes all others
//! ```
//!
//! An administrator can revoke only keys other than the one that authenticated the request, which prevents accidental lockout. A new key in
//! a machine's config is always valid on that machine, so the owner of the machines can regain access.

use std::collections::BTreeSet;

use podium_store::View;
use serde::{Deserialize, Serialize};

use super::client_certificate::AdminKey;
use super::identity;

/// Store key of the admin key record, which is absent until an admin key is added. It is outside `/registry/`, so it is not an API object.
pub const KEY: &str = "/podium/administrators";
/// Maximum number of added keys. Interrupted rotations leave more than one.
const ADMITTED_MAX: usize = 8;

/// The stored admin keys, as JSON that may gain fields. Keys are identified by fingerprint ([`identity`]).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Administrators {
    /// The oldest first.
    admitted: Vec<String>,
    revoked: BTreeSet<String>,
}

/// Error from changing the admin keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminKeyError {
    /// A revoked key may be compromised.
    #[error("this key was revoked and cannot be used again")]
    Revoked,
    /// Another administrator revoked the caller's key first.
    #[error("your key is no longer an admin key")]
    Unknown,
}

impl Administrators {
    /// Loads the admin keys from a store view.
    #[must_use]
    pub fn of(state: &View) -> Self {
        state.get(KEY).map(|record| Self::read(&record.value)).unwrap_or_default()
    }

    /// Parses the record. If it is corrupt, the configured key stays valid so that an administrator can repair it.
    #[must_use]
    pub fn read(record: &[u8]) -> Self {
        serde_json::from_slice(record).unwrap_or_default()
    }

    /// Whether a key is a valid admin key on a machine whose config contains the admin key `configured`.
    #[must_use]
    pub fn include(&self, key: &AdminKey, configured: &AdminKey) -> bool {
        !self.is_revoked(key) && (key == configured || self.admitted.contains(&identity(&key.0)))
    }

    /// Returns true if the key is revoked. Revocation is permanent.
    #[must_use]
    pub fn is_revoked(&self, key: &AdminKey) -> bool {
        self.revoked.contains(&identity(&key.0))
    }

    /// Returns the fingerprints of all valid keys.
    #[must_use]
    pub fn fingerprints(&self, configured: &AdminKey) -> BTreeSet<String> {
        let all = self.admitted.iter().cloned().chain([identity(&configured.0)]);
        all.filter(|it| !self.revoked.contains(it)).collect()
    }

    /// Returns an epoch that changes with each revocation, or `None` before the first.
    #[must_use]
    pub fn revocation_epoch(&self) -> Option<String> {
        (!self.revoked.is_empty()).then(|| self.revoked.len().to_string())
    }

    /// Adds a key. At the limit, evicts the oldest key other than the caller's.
    ///
    /// # Errors
    /// Fails if the new key or the caller's key is revoked.
    pub fn admit(
        &mut self,
        key: &AdminKey,
        caller: Option<&AdminKey>,
    ) -> Result<(), AdminKeyError> {
        if caller.is_some_and(|caller| self.is_revoked(caller)) {
            return Err(AdminKeyError::Unknown);
        }
        if self.is_revoked(key) {
            return Err(AdminKeyError::Revoked);
        }
        let (new, own) = (identity(&key.0), caller.map(|it| identity(&it.0)));
        self.admitted.retain(|it| *it != new);
        if self.admitted.len() >= ADMITTED_MAX
            && let Some(index) = self.admitted.iter().position(|it| Some(it) != own.as_ref())
        {
            self.admitted.remove(index);
        }
        self.admitted.push(new);
        Ok(())
    }

    /// Revokes all keys except the caller's.
    ///
    /// # Errors
    /// Fails if the caller's key is not an admin key.
    pub fn keep_only(
        &mut self,
        caller: &AdminKey,
        configured: &AdminKey,
    ) -> Result<(), AdminKeyError> {
        if !self.include(caller, configured) {
            return Err(AdminKeyError::Unknown);
        }
        let own = identity(&caller.0);
        let all = self.fingerprints(configured);
        self.revoked.extend(all.into_iter().filter(|it| *it != own));
        self.admitted = vec![own];
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> AdminKey {
        AdminKey(vec![number])
    }

    #[test]
    fn mutual_revocation_leaves_one_key() {
        let (mut all, configured) = (Administrators::default(), key(0));
        for new in [1, 2] {
            all.admit(&key(new), Some(&configured)).expect("admitted");
        }
        assert_eq!((all.fingerprints(&configured).len(), all.revocation_epoch()), (3, None));
        assert_eq!(all.keep_only(&key(3), &configured), Err(AdminKeyError::Unknown));
        all.keep_only(&key(1), &configured).expect("it counts");
        assert_eq!(all.keep_only(&key(2), &configured), Err(AdminKeyError::Unknown));
        assert_eq!(all.admit(&key(3), Some(&key(2))), Err(AdminKeyError::Unknown));
        assert_eq!(all.admit(&configured, Some(&key(1))), Err(AdminKeyError::Revoked));
        assert_eq!([0, 1, 2].map(|it| all.include(&key(it), &configured)), [false, true, false]);
        assert!(all.include(&key(9), &key(9)), "a key that is new in the config");
    }

    #[test]
    fn interrupted_rotations_do_not_evict_the_callers_key() {
        let (mut all, configured) = (Administrators::default(), key(0));
        all.admit(&key(1), None).expect("admitted");
        all.keep_only(&key(1), &configured).expect("it counts");
        for new in 2..50 {
            all.admit(&key(new), Some(&key(1))).expect("admitted");
        }
        assert!(all.include(&key(1), &configured) && all.include(&key(49), &configured));
        assert_eq!(all.fingerprints(&configured).len(), ADMITTED_MAX);
    }

    #[test]
    fn admin_keys_format_matches_its_fixtures() {
        podium_formats::Format::new("admin-keys", 1).json::<Administrators>("record").check();
    }
}
