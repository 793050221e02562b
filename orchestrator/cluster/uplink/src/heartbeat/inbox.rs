//! Beats that the leader has not taken yet: the last one of each node.
//!
//! However long the leader is busy, it misses no node that has spoken meanwhile. A queue with an end would lose the same nodes again
//! and again, if the leader's turns are about as long as their beats are apart.

use std::collections::BTreeMap;
use std::collections::btree_map::IntoValues;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use podium_controllers::node_health::Heartbeat;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::endpoint_draining::DrainProgress;

/// Beats are gathered for this long before the leader is woken for them: to wake it costs as much as ten beats, and a silence is
/// more than a hundred times as long.
const GATHERING: Duration = Duration::from_millis(20);
/// Among fewer machines than this, it is woken for each: that takes a few hundredths of a core at most.
const GATHERING_FROM: u32 = 500;

/// See the module.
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

    /// All that is put in. `progress` knows how many machines there are.
    pub(super) fn empty(
        self: Arc<Self>,
        progress: Arc<DrainProgress>,
    ) -> BoxStream<'static, Heartbeat> {
        let next = |(inbox, progress): (Arc<Self>, Arc<DrainProgress>)| async move {
            let beats = inbox.take(progress.machines() >= GATHERING_FROM).await;
            Some((stream::iter(beats), (inbox, progress)))
        };
        stream::unfold((self, progress), next).flatten().boxed()
    }

    async fn take(&self, gathers: bool) -> IntoValues<String, Heartbeat> {
        loop {
            let beats = std::mem::take(&mut *self.waiting());
            if !beats.is_empty() {
                return beats.into_values();
            }
            if gathers {
                sleep(GATHERING).await;
            }
            self.filled.notified().await;
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<String, Heartbeat>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
