//! Removes the entries of the Node's `volumesInUse` that belong to no volume of this node.
//!
//! They appear when the Node is older than the machine's records, as after a rollback of the voters, or when the
//! machine has lost its records. Each would keep its volume from being attached to another node.

use std::collections::BTreeSet;
use std::sync::Arc;

use podium_types::object::list_at;
use serde_json::Value;

use super::state::{BACKOFF_INITIAL, BACKOFF_MAX};
use super::{VolumeManager, storage_api};

impl VolumeManager {
    /// Removes stale entries now and after each change of the Node. All volume records must have been recovered.
    pub(super) async fn remove_stale_entries(self: Arc<Self>) {
        let node_key = storage_api::node_key(&self.node);
        loop {
            let node = self.env.storage.view(&node_key).unwrap_or_default();
            let stale = self.mark_stale_entries(&node);
            if !stale.is_empty() {
                self.remove_entries(&stale).await;
                self.table().stale_entries.clear();
                self.wake_readers(&node_key);
            }
            self.node_changed.notified().await;
        }
    }

    /// Finds the stale entries, and keeps their volumes from being staged until they are removed.
    fn mark_stale_entries(&self, node: &Value) -> BTreeSet<String> {
        let listed = list_at(node, &["status", "volumesInUse"]).iter().filter_map(Value::as_str);
        let mut stale: BTreeSet<String> = listed.map(str::to_owned).collect();
        let mut table = self.table();
        let records = table.volumes.values().map(|entry| &entry.volume_state.record);
        for name in records.filter_map(|record| record.listed_as.as_ref()) {
            stale.remove(name);
        }
        table.stale_entries.clone_from(&stale);
        stale
    }

    /// Returns only after a success, because a write that has timed out could still remove an entry later.
    async fn remove_entries(&self, names: &BTreeSet<String>) {
        let mut backoff = BACKOFF_INITIAL;
        for name in names {
            let api = &*self.env.storage;
            while let Err(error) = storage_api::set_in_use(api, &self.node, name, false).await {
                tracing::info!(volume = name, %error, "cannot release an unused volume; will retry");
                tokio::time::sleep(backoff).await;
                backoff = BACKOFF_MAX.min(backoff.saturating_mul(2));
            }
            tracing::info!(volume = name, "released an unused volume");
        }
    }
}
