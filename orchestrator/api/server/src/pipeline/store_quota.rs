//! Computes the size limit of the store, like etcd's `--quota-backend-bytes`. The limit is either configured, or
//! derived from the memory of the smallest control-plane machine.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use podium_limits::sizing::size_store;
use podium_std_ext::MutexExt as _;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, quantity};
use serde_json::Value;

use super::Pipeline;

/// How long the default quota is cached. Computing it scans all Nodes, which is too slow for each write.
const CACHE_TIME: Duration = Duration::from_secs(10);
/// The label that the leader maintains on the Nodes of control-plane machines. A node cannot set it itself.
const VOTER_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The default quota and the monotonic time of its computation. Clones share it.
pub(super) type CachedQuota = Arc<Mutex<Option<(u64, Duration)>>>;

impl Pipeline {
    /// Returns the storage quota: the number of bytes that users' objects may occupy in the store.
    #[must_use]
    pub fn store_quota(&self) -> u64 {
        if let Some(bytes) = self.config.store_bytes {
            return bytes;
        }
        let now = self.clock.now().monotonic;
        let mut cached = self.default_quota.lock_unpoisoned();
        cached.take_if(|(_, computed)| now.saturating_sub(*computed) >= CACHE_TIME);
        if cached.is_none() {
            *cached = default_quota(&self.store.local()).map(|bytes| (bytes, now));
        }
        cached.map_or_else(|| size_store(0), |(bytes, _)| bytes)
    }
}

/// Computes the default storage quota. `None` while there is no Node, as on a new control-plane machine that is still
/// receiving the state.
fn default_quota(view: &View) -> Option<u64> {
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    view.range(&prefix).next()?;
    let smallest = view.range(&prefix).filter_map(|node| voter_memory_bytes(&node.value)).min();
    Some(size_store(smallest.unwrap_or_default()))
}

fn voter_memory_bytes(stored: &[u8]) -> Option<u64> {
    // The text search avoids parsing thousands of workers.
    let text = std::str::from_utf8(stored).ok().filter(|text| text.contains(VOTER_LABEL))?;
    let node: Value = serde_json::from_str(text).ok()?;
    object::label(&node, VOTER_LABEL)?;
    u64::try_from(quantity::from_value(&node["status"]["capacity"]["memory"])?.value()).ok()
}
