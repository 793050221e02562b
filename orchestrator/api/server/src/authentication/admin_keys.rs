//! Whose keys are an administrator's: that of the machine's config and those on record, but for the revoked. Pure.
//!
//! ```text
//!   an administrator admits a key ──► both count ──► whoever comes with it revokes all others
//! ```
//!
//! Only a key that has just been used can be the one that is left, so nobody is locked out by a slip. A key that is new in a machine's
//! config always counts there: who owns the machines can get in.

use std::collections::BTreeSet;

use podium_store::View;
use serde::{Deserialize, Serialize};

use super::client_certificate::AdminKey;
use super::identity;

/// Where they are in the store; nowhere until a key is admitted. Outside of `/registry/`: no object of the API is there.
pub const KEY: &str = "/podium/administrators";
/// More than one are left by commands that were broken off.
const ADMITTED_MAX: usize = 8;

/// As they are kept: JSON, whose fields may grow. A key is named by its fingerprint ([`identity`]).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Administrators {
    /// The oldest first.
    admitted: Vec<String>,
    revoked: BTreeSet<String>,
}

/// Why nothing is changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminKeyError {
    /// It may be in other hands.
    #[error("this key was revoked, and stays so")]
    Revoked,
    /// Another administrator was faster.
    #[error("your key is no administrator's any more")]
    Unknown,
}

impl Administrators {
    /// Those of a state.
    #[must_use]
    pub fn of(state: &View) -> Self {
        state.get(KEY).map(|record| Self::read(&record.value)).unwrap_or_default()
    }

    /// Those of a record. One that cannot be read leaves the config's key: without any, nobody could mend it.
    #[must_use]
    pub fn read(record: &[u8]) -> Self {
        serde_json::from_slice(record).unwrap_or_default()
    }

    /// Whether a key is an administrator's on a machine whose config has the key `configured`.
    #[must_use]
    pub fn include(&self, key: &AdminKey, configured: &AdminKey) -> bool {
        !self.is_revoked(key) && (key == configured || self.admitted.contains(&identity(&key.0)))
    }

    /// Whether a key is good for nothing, for ever.
    #[must_use]
    pub fn is_revoked(&self, key: &AdminKey) -> bool {
        self.revoked.contains(&identity(&key.0))
    }

    /// The fingerprints of all that count.
    #[must_use]
    pub fn fingerprints(&self, configured: &AdminKey) -> BTreeSet<String> {
        let all = self.admitted.iter().cloned().chain([identity(&configured.0)]);
        all.filter(|it| !self.revoked.contains(it)).collect()
    }

    /// Tells the times between revocations apart; `None` before the first.
    #[must_use]
    pub fn era(&self) -> Option<String> {
        (!self.revoked.is_empty()).then(|| self.revoked.len().to_string())
    }

    /// Lets one more key count. Of too many the oldest goes, but never that of who asks.
    ///
    /// # Errors
    /// One of the two keys was revoked.
    pub fn admit(&mut self, key: &AdminKey, asker: Option<&AdminKey>) -> Result<(), AdminKeyError> {
        if asker.is_some_and(|asker| self.is_revoked(asker)) {
            return Err(AdminKeyError::Unknown);
        }
        if self.is_revoked(key) {
            return Err(AdminKeyError::Revoked);
        }
        let (new, own) = (identity(&key.0), asker.map(|it| identity(&it.0)));
        self.admitted.retain(|it| *it != new);
        if self.admitted.len() >= ADMITTED_MAX
            && let Some(place) = self.admitted.iter().position(|it| Some(it) != own.as_ref())
        {
            self.admitted.remove(place);
        }
        self.admitted.push(new);
        Ok(())
    }

    /// Revokes all keys but that of who asks.
    ///
    /// # Errors
    /// That is none of them.
    pub fn keep_only(
        &mut self,
        asker: &AdminKey,
        configured: &AdminKey,
    ) -> Result<(), AdminKeyError> {
        if !self.include(asker, configured) {
            return Err(AdminKeyError::Unknown);
        }
        let own = identity(&asker.0);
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
    fn of_two_who_revoke_each_other_one_is_left() {
        let (mut all, configured) = (Administrators::default(), key(0));
        for new in [1, 2] {
            all.admit(&key(new), Some(&configured)).expect("admitted");
        }
        assert_eq!((all.fingerprints(&configured).len(), all.era()), (3, None));
        assert_eq!(all.keep_only(&key(3), &configured), Err(AdminKeyError::Unknown));
        all.keep_only(&key(1), &configured).expect("it counts");
        assert_eq!(all.keep_only(&key(2), &configured), Err(AdminKeyError::Unknown));
        assert_eq!(all.admit(&key(3), Some(&key(2))), Err(AdminKeyError::Unknown));
        assert_eq!(all.admit(&configured, Some(&key(1))), Err(AdminKeyError::Revoked));
        assert_eq!([0, 1, 2].map(|it| all.include(&key(it), &configured)), [false, true, false]);
        assert!(all.include(&key(9), &key(9)), "a key that is new in the config");
    }

    #[test]
    fn commands_that_are_broken_off_do_not_push_the_last_key_out() {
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
