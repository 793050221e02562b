//! The machine's own record of the admitted and revoked admin keys, which is available without a cluster.
//!
//! A revocation is never dropped from the record, even if the cluster is rolled back. A member that has no record yet,
//! as after an upgrade from 0.4.0, accepts no key: the one in its config may have been revoked.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use podium_api::authentication::admin_keys::{self, Administrators};
use podium_api::authentication::client_certificate::AdminKey;
use podium_node_common::atomic_file;
use podium_pki::ca::published_admin_keys;
use podium_store::{StoreHandle, View};
use podium_uplink::informer::Informer;
use tokio::sync::watch;

/// Name of the record in the identity directory.
const FILE: &str = "admin-keys";
/// Interval between attempts to write the record, for example to a full disk.
const RETRY: Duration = Duration::from_secs(5);

/// The admin keys that this machine accepts.
pub(crate) struct AdminKeys {
    /// The key in the machine config.
    configured: AdminKey,
    path: PathBuf,
    state: watch::Sender<KeyState>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyState {
    /// The machine may be in a cluster whose revocations it does not know.
    Unknown,
    /// The machine has never been in a cluster.
    Blank,
    Recorded(Administrators),
}

impl AdminKeys {
    pub(super) fn load(identity: &Path, configured: AdminKey) -> Self {
        let path = identity.join(FILE);
        let recorded = read(&path).unwrap_or_else(|error| {
            tracing::warn!(
                "cannot read {}, so repairs need the cluster: {error:#}",
                path.display()
            );
            None
        });
        let state = recorded.map_or(KeyState::Unknown, KeyState::Recorded);
        Self { configured, path, state: watch::Sender::new(state) }
    }

    pub(super) fn accepts(&self, key: &AdminKey) -> bool {
        match &*self.state.borrow() {
            KeyState::Unknown => false,
            KeyState::Blank => *key == self.configured,
            KeyState::Recorded(keys) => keys.include(key, &self.configured),
        }
    }

    /// Returns once the key is no longer accepted.
    pub(super) async fn wait_for_revocation(&self, key: &AdminKey) {
        let mut changes = self.state.subscribe();
        while self.accepts(key) && changes.changed().await.is_ok() {}
    }

    /// Accepts the configured key on a machine that has never been in a cluster.
    pub(crate) fn mark_blank(&self) {
        self.replace_state(&KeyState::Unknown, KeyState::Blank);
    }

    /// Keeps the record up to date from a voter's store.
    pub(crate) fn follow_store(self: &Arc<Self>, store: Arc<dyn StoreHandle>) {
        // The machine has just founded the cluster, which may never get a quorum.
        self.replace_state(&KeyState::Blank, KeyState::Recorded(Administrators::default()));
        let load = |view: &View| Administrators::load_for_update(view).ok();
        podium_tasks::spawn(Arc::clone(self).follow(store, admin_keys::KEY.to_owned(), load));
    }

    /// Keeps the record up to date from a worker's watch cache.
    pub(crate) fn follow_watch_cache(self: &Arc<Self>, cache: Arc<dyn StoreHandle>) {
        self.replace_state(&KeyState::Blank, KeyState::Unknown);
        let key = published_admin_keys::storage_key();
        podium_tasks::spawn(Arc::clone(self).follow(cache, key, published_admin_keys::load));
    }

    fn replace_state(&self, expected: &KeyState, new: KeyState) {
        self.state.send_modify(|state| {
            if state == expected {
                *state = new;
            }
        });
    }

    async fn follow(
        self: Arc<Self>,
        store: Arc<dyn StoreHandle>,
        key: String,
        load: fn(&View) -> Option<Administrators>,
    ) {
        let mut changes = Informer::new(Arc::clone(&store), key);
        loop {
            let keys = Arc::clone(&self);
            let saved = podium_tasks::spawn_blocking(move || keys.save()).await;
            match saved.map_err(anyhow::Error::from).flatten() {
                Ok(()) => drop(changes.next().await),
                Err(error) => {
                    tracing::warn!("cannot record the admin keys; will retry: {error:#}");
                    drop(tokio::time::timeout(RETRY, changes.next()).await);
                }
            }
            let view = store.local();
            if let Some(latest) = load(&view).filter(|_| !view.is_empty()) {
                self.update(latest);
            }
        }
    }

    /// Takes effect at once, whether or not the record can be saved.
    fn update(&self, latest: Administrators) {
        self.state.send_modify(|state| {
            let keys = match state {
                KeyState::Unknown | KeyState::Blank => latest,
                KeyState::Recorded(recorded) => merge(recorded, &latest, &self.configured),
            };
            *state = KeyState::Recorded(keys);
        });
    }

    fn save(&self) -> anyhow::Result<()> {
        let KeyState::Recorded(keys) = self.state.borrow().clone() else { return Ok(()) };
        if read(&self.path).ok().flatten().as_ref() != Some(&keys) {
            atomic_file::replace(&self.path, &serde_json::to_vec(&keys)?)?;
        }
        Ok(())
    }
}

/// Returns the cluster's admitted keys with the revocations of both. If that leaves no valid key, the cluster was rolled
/// back to before a rotation, and the recorded keys stay.
fn merge(
    recorded: &Administrators,
    latest: &Administrators,
    configured: &AdminKey,
) -> Administrators {
    let merged = latest.clone().merge_backup(recorded.clone());
    if merged.fingerprints(configured).is_empty() {
        return recorded.clone().merge_backup(latest.clone());
    }
    merged
}

fn read(path: &Path) -> anyhow::Result<Option<Administrators>> {
    let bytes = atomic_file::read(path)?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> AdminKey {
        AdminKey(vec![number])
    }

    /// Returns the cluster's record after rotations from key 0 to key `last`.
    fn rotated(last: u8) -> Administrators {
        let mut keys = Administrators::default();
        for number in 1..=last {
            keys.admit(&key(number), None).expect("admitted");
            keys.keep_only(&key(number), &key(0)).expect("revoked");
        }
        keys
    }

    fn list_accepted(keys: &AdminKeys) -> Vec<u8> {
        (0..4).filter(|number| keys.accepts(&key(*number))).collect()
    }

    #[test]
    fn configured_key_is_accepted_without_a_record_only_on_a_blank_machine() {
        let folder = tempfile::tempdir().expect("a folder");
        let keys = AdminKeys::load(folder.path(), key(0));
        assert!(list_accepted(&keys).is_empty());
        keys.mark_blank();
        assert_eq!(list_accepted(&keys), [0]);
        keys.save().expect("nothing to save");
        assert!(list_accepted(&AdminKeys::load(folder.path(), key(0))).is_empty());
        std::fs::write(folder.path().join(FILE), r#"{"admitted": []}"#).expect("written");
        assert!(list_accepted(&AdminKeys::load(folder.path(), key(0))).is_empty());
    }

    #[test]
    fn revocations_survive_restarts_and_a_rollback_of_the_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        for (rotations, expected) in [(0, 0), (1, 1), (2, 2), (1, 2), (0, 2), (3, 3)] {
            let keys = AdminKeys::load(folder.path(), key(0));
            keys.update(rotated(rotations));
            keys.save().expect("saved");
            let restarted = AdminKeys::load(folder.path(), key(0));
            restarted.mark_blank();
            assert_eq!(list_accepted(&restarted), [expected], "after {rotations} rotations");
        }
    }
}
