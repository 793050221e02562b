//! Computes the size limit of the store, like etcd's `--quota-backend-bytes`. The limit is either configured, or derived from the memory of
//! the smallest control-plane machine.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, quantity};
use serde_json::Value;

use super::Pipeline;

/// Fits a voter with 512 MiB, which has 430 MiB free.
const MIN_BYTES: u64 = 48 << 20;
/// The largest value of `cluster.storeMiB`.
const MAX_BYTES: u64 = 4096 << 20;
/// An object costs up to seven times its stored size, with history and controller caches. A full store then takes under half of the memory.
const MEMORY_DIVISOR: u64 = 16;
/// Computing the default scans all Nodes, which is too slow for each write.
const CACHE_TIME: Duration = Duration::from_secs(10);
/// The leader keeps this label on the voters' Nodes. A node cannot set it.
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
        let mut cached = self.default_quota.lock().unwrap_or_else(PoisonError::into_inner);
        cached.take_if(|(_, computed)| now.saturating_sub(*computed) >= CACHE_TIME);
        if cached.is_none() {
            *cached = default_quota(&self.store.local()).map(|bytes| (bytes, now));
        }
        cached.map_or(MIN_BYTES, |(bytes, _)| bytes)
    }
}

/// `None` while there is no Node, as on a new voter that is still receiving the state.
fn default_quota(view: &View) -> Option<u64> {
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    view.range(&prefix).next()?;
    let smallest = view.range(&prefix).filter_map(|node| voter_memory_bytes(&node.value)).min();
    Some((smallest.unwrap_or_default() / MEMORY_DIVISOR).clamp(MIN_BYTES, MAX_BYTES))
}

fn voter_memory_bytes(stored: &[u8]) -> Option<u64> {
    // The text search avoids parsing thousands of workers.
    let text = std::str::from_utf8(stored).ok().filter(|it| it.contains(VOTER_LABEL))?;
    let node: Value = serde_json::from_str(text).ok()?;
    object::label(&node, VOTER_LABEL)?;
    u64::try_from(quantity::of(&node["status"]["capacity"]["memory"])?.value()).ok()
}
