//! Queue of node heartbeats that wait for the leader to process them. It keeps only the latest heartbeat of each node.
//!
//! No node is missed, however long the leader is busy. A bounded queue would repeatedly drop the same nodes when the
//! leader's cycle matches the heartbeat interval.

use std::collections::BTreeMap;
use std::collections::btree_map::IntoValues;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use podium_controllers::machines::node_health::Heartbeat;
use podium_std_ext::MutexExt as _;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::endpoint_draining::DrainProgress;

/// Batching delay before waking the leader. A wakeup costs as much as ten heartbeats. The heartbeat timeout is over 100
/// times this delay.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Cluster size from which heartbeats are batched. Below it, per-heartbeat wakeups cost a few percent of a core at
/// most.
const BATCH_MIN_MACHINES: u32 = 500;

#[derive(Default)]
pub(super) struct Inbox {
    waiting: Mutex<BTreeMap<String, Heartbeat>>,
    filled: Notify,
}

impl Inbox {
    pub(super) fn put(&self, beat: Heartbeat) {
        self.waiting().insert(beat.from.clone(), beat);
        self.filled.notify_one();
    }

    /// Streams the queued heartbeats. `progress` provides the cluster size.
    pub(super) fn into_stream(
        self: Arc<Self>,
        progress: Arc<DrainProgress>,
    ) -> BoxStream<'static, Heartbeat> {
        let next = |(inbox, progress): (Arc<Self>, Arc<DrainProgress>)| async move {
            let beats = inbox.take(progress.machines() >= BATCH_MIN_MACHINES).await;
            Some((stream::iter(beats), (inbox, progress)))
        };
        stream::unfold((self, progress), next).flatten().boxed()
    }

    async fn take(&self, batches: bool) -> IntoValues<String, Heartbeat> {
        loop {
            let beats = std::mem::take(&mut *self.waiting());
            if !beats.is_empty() {
                return beats.into_values();
            }
            if batches {
                sleep(BATCH_DELAY).await;
            }
            self.filled.notified().await;
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<String, Heartbeat>> {
        self.waiting.lock_unpoisoned()
    }
}
