//! The set of valid admin keys, and their rotation. An admin key is a key pair that identifies the cluster
//! administrator. The set consists of the key in the machine config and the keys in the store, minus revoked keys. No
//! I/O.
//!
//! ```text
//!   an admin adds a key ──► both keys are valid ──► a request with the new key revokes all others
//! ```
//!
//! An administrator can revoke only keys other than the one that authenticated the request, which prevents accidental
//! lockout. A new key in a machine's config is always valid on that machine, so the owner of the machines can regain
//! access.
//!
//! If the stored record cannot be parsed, every key counts as revoked, and nothing replaces the record. The
//! administrator then restores an earlier backup into a new cluster.

use std::collections::BTreeSet;

use podium_store::View;
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::object::list_at;
use serde::{Deserialize, Serialize};

use super::client_certificate::AdminKey;
use super::identity;
use crate::planted_bugs::revocations::{Bug, active};
use crate::revocations::list_machines;

/// Store key of the admin key record, which is absent until an admin key is added. It is outside `/registry/`, so it is
/// not an API object.
pub const KEY: &str = "/podium/administrators";
/// Maximum number of admin keys added through the API. There can be several, because an interrupted rotation leaves its
/// key behind.
const ADMITTED_MAX: usize = 8;
/// Maximum number of configured keys in a Machine's status.
const REPORTED_MAX: usize = 8;

/// The stored set of admin keys, identified by fingerprint ([`identity`]). Stored as JSON, so later releases can add
/// fields.
///
/// Every release writes both lists. They have no default, or a record that lost `revoked` would revoke nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Administrators {
    /// Fingerprints of the added keys, oldest first.
    admitted: Vec<String>,
    revoked: BTreeSet<String>,
    /// The record cannot be parsed, so any key may have been revoked.
    #[serde(skip)]
    is_unreadable: bool,
}

/// Error from changing the admin keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminKeyError {
    /// The key was revoked. It cannot be added again, because it may be compromised.
    #[error("this key was revoked and cannot be used again")]
    Revoked,
    /// Another administrator revoked the caller's key first.
    #[error("your key is no longer an admin key")]
    Unknown,
    #[error(
        "the cluster's record of admin keys is unreadable: restore an earlier backup into a new cluster that has a new admin key"
    )]
    Unreadable,
}

impl Administrators {
    /// Loads the admin keys from a store view.
    #[must_use]
    pub fn load(state: &View) -> Self {
        state.get(KEY).map(|record| Self::read(&record.value)).unwrap_or_default()
    }

    /// Parses the stored record. If that fails, every key counts as revoked.
    #[must_use]
    pub fn read(record: &[u8]) -> Self {
        serde_json::from_slice(record).unwrap_or_else(|error| {
            tracing::error!(%error, "{}", AdminKeyError::Unreadable);
            Self { is_unreadable: true, ..Self::default() }
        })
    }

    /// Loads the admin keys in order to replace their record, which must not lose revocations.
    pub fn load_for_update(state: &View) -> Result<Self, AdminKeyError> {
        let keys = Self::load(state);
        if keys.is_unreadable { Err(AdminKeyError::Unreadable) } else { Ok(keys) }
    }

    /// Whether a key is a valid admin key on a machine whose config contains the admin key `configured`.
    #[must_use]
    pub fn include(&self, key: &AdminKey, configured: &AdminKey) -> bool {
        !self.is_revoked(key) && (key == configured || self.admitted.contains(&identity(&key.0)))
    }

    /// Returns true if the key is revoked. Revocation is permanent.
    #[must_use]
    pub fn is_revoked(&self, key: &AdminKey) -> bool {
        self.is_unreadable || self.revoked.contains(&identity(&key.0))
    }

    /// Returns the fingerprints of all valid keys.
    #[must_use]
    pub fn fingerprints(&self, configured: &AdminKey) -> BTreeSet<String> {
        if self.is_unreadable {
            return BTreeSet::new();
        }
        let fingerprints = self.admitted.iter().cloned().chain([identity(&configured.0)]);
        fingerprints.filter(|fingerprint| !self.revoked.contains(fingerprint)).collect()
    }

    /// Returns a value that changes whenever a key is revoked, or `None` if none has been revoked.
    #[must_use]
    pub fn revocation_epoch(&self) -> Option<String> {
        (self.is_unreadable || !self.revoked.is_empty()).then(|| self.revoked.len().to_string())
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
        let new_fingerprint = identity(&key.0);
        let caller_fingerprint = caller.map(|caller| identity(&caller.0));
        self.admitted.retain(|admitted| *admitted != new_fingerprint);
        let is_evictable = |admitted: &String| Some(admitted) != caller_fingerprint.as_ref();
        if self.admitted.len() >= ADMITTED_MAX
            && let Some(index) = self.admitted.iter().position(is_evictable)
        {
            self.admitted.remove(index);
        }
        self.admitted.push(new_fingerprint);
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
        let kept = identity(&caller.0);
        let valid = self.fingerprints(configured);
        self.revoked.extend(valid.into_iter().filter(|fingerprint| *fingerprint != kept));
        self.admitted = vec![kept];
        Ok(())
    }

    /// Revokes the keys that any machine's config has or had, unless they were added through the API.
    pub fn revoke_configured(&mut self, state: &View) {
        if active(Bug::OtherConfigsIgnored) {
            return;
        }
        let machines = list_machines(state);
        let configured =
            machines.iter().flat_map(|machine| list_configured(machine).take(REPORTED_MAX));
        self.revoked.extend(configured.filter(|key| !self.admitted.contains(key)));
    }

    /// Returns the fingerprints of the keys that any machine accepts, or would accept as a voter.
    #[must_use]
    pub fn list_valid(&self, configured: &AdminKey, state: &View) -> BTreeSet<String> {
        if self.is_unreadable {
            return BTreeSet::new();
        }
        let mut keys = self.fingerprints(configured);
        let machines = list_machines(state);
        keys.extend(
            machines
                .iter()
                .filter(|machine| !is_expelled(machine))
                .filter_map(|machine| list_configured(machine).next()),
        );
        keys.difference(&self.revoked).cloned().collect()
    }

    /// Adds a backup's revocations. Its valid keys may have been revoked since, so they are left out.
    #[must_use]
    pub fn merge_backup(mut self, backup: Self) -> Self {
        if active(Bug::RestoreReplacesAdminKeys) {
            return backup;
        }
        self.revoked.extend(backup.revoked);
        self
    }
}

/// Returns a Machine's `status.adminKeys` with this key first.
#[must_use]
pub fn report_configured(machine: &serde_json::Value, configured: &AdminKey) -> Vec<String> {
    let current = identity(&configured.0);
    let earlier = list_configured(machine).filter(|key| *key != current);
    [current.clone()].into_iter().chain(earlier).take(REPORTED_MAX).collect()
}

/// A node writes this list, so anything but a SHA-256 digest is ignored.
fn list_configured(machine: &serde_json::Value) -> impl Iterator<Item = String> {
    list_at(machine, &["status", "adminKeys"])
        .iter()
        .filter_map(|key| key.as_str())
        .filter(|key| key.len() == 64)
        .map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, StoreHandle as _, Transaction, TransactionId};
    use podium_types::ObjectKey;
    use podium_types::kind::resources;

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
    fn unreadable_record_makes_no_key_or_session_valid() {
        let keys = Administrators::read(br#"{"revoked": 1}"#);
        assert!(!keys.include(&key(0), &key(0)));
        assert_ne!(keys.revocation_epoch(), Administrators::default().revocation_epoch());
    }

    #[test]
    fn damaged_record_is_neither_trusted_nor_replaced() {
        let configured = key(0);
        let machine_key = ObjectKey::new(resources::MACHINES, "", "n1").storage_key();
        let machine = serde_json::json!({"status": {"adminKeys": [identity(&configured.0)]}});
        for record in ["", "null", "[]", "{}", r#"{"admitted": []}"#, r#"{"admitted": [], "rev"#] {
            let operations = vec![
                Operation::Put { key: KEY.into(), value: record.into() },
                Operation::Put {
                    key: machine_key.as_str().into(),
                    value: machine.to_string().into(),
                },
            ];
            let store = EphemeralStore::default();
            let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
            futures::executor::block_on(store.transact(transaction)).expect("committed");
            let state = store.local();
            let keys = Administrators::load(&state);
            assert!(!keys.include(&configured, &configured), "{record}");
            assert_eq!(keys.list_valid(&configured, &state), BTreeSet::new(), "{record}");
            assert_eq!(Administrators::load_for_update(&state), Err(AdminKeyError::Unreadable));
        }
    }

    #[test]
    fn record_with_an_unknown_field_is_readable() {
        let keys = Administrators::read(br#"{"admitted": [], "revoked": [], "added": 1}"#);
        assert!(keys.include(&key(0), &key(0)));
    }

    #[test]
    fn admin_keys_format_matches_its_fixtures() {
        podium_formats::Format::new("admin-keys", 1).json::<Administrators>("record").check();
    }
}
