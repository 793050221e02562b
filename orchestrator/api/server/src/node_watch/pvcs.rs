//! Tracks the storage objects that the API server streams to a worker node because the node's pods use PVCs
//! ([`podium_types::node_scope::pvcs`]). The set is updated as the PVCs become bound.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::node_scope::pvcs;

use super::Keys;
use crate::stored_objects::lookup;

static VOLUMES: LazyLock<String> =
    LazyLock::new(|| ObjectKey::prefix(&resources::PERSISTENT_VOLUMES, None));

/// If `key` is a PersistentVolume, returns the key of its PVC.
pub(super) fn holder(key: &str, view: &View) -> Option<Arc<str>> {
    let volume = key.starts_with(&*VOLUMES).then(|| view.get(key))??;
    let claim = pvcs::holder(&serde_json::from_slice(&volume.value).ok()?)?;
    Some(claim.storage_key().into())
}

/// For each PVC of the node's pods, the store keys of the objects that the node needs in order to use the PVC.
#[derive(Debug, Default)]
pub(super) struct PvcDependencies(BTreeMap<Arc<str>, Keys>);

impl PvcDependencies {
    /// Returns the keys of the objects that the tracked PVCs depend on.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.values().flatten()
    }

    /// Syncs the tracked PVCs with the keys that the node's pods reference.
    pub(super) fn follow<'a>(
        &mut self,
        referenced: impl Iterator<Item = &'a Arc<str>>,
        node: &str,
        view: &View,
    ) {
        let prefix = ObjectKey::prefix(&resources::PERSISTENT_VOLUME_CLAIMS, None);
        let claims: Keys = referenced.filter(|key| key.starts_with(&prefix)).cloned().collect();
        self.0.retain(|claim, _| claims.contains(claim));
        for claim in claims {
            self.0.entry(claim).or_insert_with_key(|claim| list_dependencies(claim, node, view));
        }
    }

    /// Recomputes PVCs that are stale or have a stale dependency. Returns true if any dependencies changed.
    pub(super) fn renew(&mut self, stale: &Keys, node: &str, view: &View) -> bool {
        let mut has_changed = false;
        for (claim, keys) in &mut self.0 {
            if stale.contains(claim) || !keys.is_disjoint(stale) {
                let current = list_dependencies(claim, node, view);
                has_changed |= current != *keys;
                *keys = current;
            }
        }
        has_changed
    }
}

fn list_dependencies(claim: &str, node: &str, view: &View) -> Keys {
    let keys =
        ObjectKey::parse(claim).map(|claim| pvcs::related_objects(&claim, node, &lookup(view)));
    keys.into_iter().flatten().map(|key| key.storage_key().into()).collect()
}
