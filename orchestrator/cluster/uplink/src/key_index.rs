//! Index from identity key to machine name, for session authentication and revocation.
//!
//! A control-plane machine can have tens of thousands of sessions, and each must end when its machine leaves the
//! cluster. Sessions are woken only when a key is revoked, not when a machine joins or changes.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::machine_directory::MachineDirectory;

/// Machine names by key. Cheap to clone.
#[derive(Clone)]
pub struct KeyIndex(watch::Receiver<BTreeMap<Vec<u8>, String>>);

impl KeyIndex {
    /// Maintains the index for as long as the directory is published.
    #[must_use]
    pub fn follow(mut directory: watch::Receiver<MachineDirectory>) -> Self {
        let (sender, receiver) = watch::channel(index_by_key(&directory.borrow_and_update()));
        podium_tasks::spawn(async move {
            while directory.changed().await.is_ok() {
                let updated = index_by_key(&directory.borrow_and_update());
                sender.send_if_modified(|names| {
                    let before = std::mem::replace(names, updated);
                    before.iter().any(|(key, name)| names.get(key) != Some(name))
                });
            }
        });
        Self(receiver)
    }

    /// The name of the machine with this key.
    #[must_use]
    pub fn machine_name(&self, key: &[u8]) -> Option<String> {
        self.0.borrow().get(key).cloned()
    }

    /// Resolves when any key has been revoked since this clone last checked. Returns false if the index has closed.
    /// Cancellation-safe.
    pub async fn revocation(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

/// Indexes machine names by key. If two machines share a key, the first wins.
fn index_by_key(directory: &MachineDirectory) -> BTreeMap<Vec<u8>, String> {
    let mut names = BTreeMap::new();
    for (name, entry) in directory.iter().filter(|(_, entry)| !entry.key.is_empty()) {
        names.entry(entry.key.clone()).or_insert_with(|| name.clone());
    }
    names
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::machine_directory::Entry;

    #[tokio::test]
    async fn key_revocation_is_signalled_when_a_machine_is_removed_but_not_when_one_joins() {
        let directory = watch::Sender::new(MachineDirectory::new());
        let mut names = KeyIndex::follow(directory.subscribe());
        let entry = |key: &[u8]| Entry { key: key.to_vec(), ..Entry::default() };
        directory.send_replace([("n1".into(), entry(&[1])), ("n2".into(), entry(&[]))].into());
        while names.machine_name(&[1]).is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!((names.machine_name(&[]), names.revocation().now_or_never()), (None, None));
        directory.send_replace([("n1".into(), entry(&[]))].into());
        assert!(names.revocation().await);
        assert_eq!(names.machine_name(&[1]), None);
    }
}
