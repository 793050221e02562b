//! Fair queuing of requests for the CEL worker processes, so that an expression that never terminates cannot block
//! other requests.
//!
//! There are four worker slots. One set of expressions may use at most two of them, and at most one per namespace. If
//! the expressions cause a worker to be killed, they are temporarily marked as *suspects* in that namespace, and all
//! suspects share a single slot. A tenant whose objects make a rule run forever therefore blocks a slot for other
//! tenants only once, and after that delays only its own requests.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use podium_limits::sizing;
use podium_std_ext::MutexExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

const SUSPECTED_FOR: Duration = Duration::from_secs(600);
/// Maximum number of tracked suspects (expressions that killed a worker). Also the number of queues at which empty
/// queues are pruned.
const TRACKED_MAX: usize = 1024;

/// Queuing key: a set of expressions and the namespace that they are evaluated for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct FlowKey {
    expressions: u64,
    namespace: u64,
}

impl FlowKey {
    pub(super) fn new(expressions: impl Hash, namespace: &str) -> Self {
        Self { expressions: hash(expressions), namespace: hash(namespace) }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum QueueKey {
    Flow(FlowKey),
    Suspects,
    Expressions(u64),
    All,
}

#[derive(Default, Clone)]
pub(super) struct FairQueue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    queues: HashMap<QueueKey, Weak<Semaphore>>,
    /// The flows whose expressions killed a worker, each with the time at which it was marked as a suspect.
    suspects: HashMap<FlowKey, Instant>,
}

/// A worker slot, released on drop.
pub(super) struct WorkerPermit {
    queue: FairQueue,
    flow: FlowKey,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl FairQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock_unpoisoned()
    }

    pub(super) async fn take(&self, flow: FlowKey) -> WorkerPermit {
        let slots = sizing::CEL_EVALUATORS.get();
        let mut permits = Vec::from_iter(self.acquire(QueueKey::Flow(flow), slots / 4).await);
        let since = self.state().suspects.get(&flow).copied();
        // A suspect leaves all slots of its expressions to other namespaces.
        permits.extend(match since.filter(|since| since.elapsed() < SUSPECTED_FOR) {
            Some(_) => self.acquire(QueueKey::Suspects, 1).await,
            None => self.acquire(QueueKey::Expressions(flow.expressions), slots / 2).await,
        });
        permits.extend(self.acquire(QueueKey::All, slots).await);
        WorkerPermit { queue: self.clone(), flow, _permits: permits }
    }

    /// Waits for a permit from a queue. Always returns `Some`, because the semaphores are never closed.
    async fn acquire(&self, key: QueueKey, slots: usize) -> Option<OwnedSemaphorePermit> {
        let semaphore = {
            let queues = &mut self.state().queues;
            if queues.len() >= TRACKED_MAX {
                queues.retain(|_, semaphore| semaphore.strong_count() > 0);
            }
            let existing = queues.get(&key).and_then(Weak::upgrade);
            let semaphore = existing.unwrap_or_else(|| Arc::new(Semaphore::new(slots)));
            queues.insert(key, Arc::downgrade(&semaphore));
            semaphore
        };
        semaphore.acquire_owned().await.ok()
    }
}

impl WorkerPermit {
    /// Records that these expressions killed a worker. Returns true if they are newly marked as a suspect.
    pub(super) fn mark_suspect(&self) -> bool {
        let suspects = &mut self.queue.state().suspects;
        suspects.retain(|_, since| since.elapsed() < SUSPECTED_FOR);
        suspects.len() < TRACKED_MAX && suspects.insert(self.flow, Instant::now()).is_none()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn try_take(queue: &FairQueue, expressions: &str, namespace: &str) -> Option<WorkerPermit> {
        queue.take(FlowKey::new(expressions, namespace)).now_or_never()
    }

    #[test]
    fn identical_expressions_get_at_most_one_worker_per_namespace_and_two_in_total() {
        let queue = FairQueue::default();
        let wanted =
            [("a", "1"), ("a", "1"), ("a", "2"), ("a", "3"), ("b", "1"), ("c", "1"), ("d", "1")];
        let got = wanted.map(|(expressions, namespace)| try_take(&queue, expressions, namespace));
        assert_eq!(
            got.each_ref().map(Option::is_some),
            [true, false, true, false, true, true, false]
        );
        drop(got);
        assert!(try_take(&queue, "d", "1").is_some());
    }

    #[test]
    fn expressions_that_killed_a_worker_share_one_slot() {
        let queue = FairQueue::default();
        for expressions in ["a", "b"] {
            let turn = try_take(&queue, expressions, "1").expect("a place");
            assert_eq!([turn.mark_suspect(), turn.mark_suspect()], [true, false]);
        }
        let wanted = [("a", "1"), ("b", "1"), ("a", "2"), ("a", "3"), ("c", "1")];
        let got = wanted.map(|(expressions, namespace)| try_take(&queue, expressions, namespace));
        assert_eq!(got.each_ref().map(Option::is_some), [true, false, true, true, true]);
    }
}
