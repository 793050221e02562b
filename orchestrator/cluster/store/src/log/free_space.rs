//! Tracks whether the disk of the Raft log is full, and notifies the writes that are waiting for the log.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use futures::channel::oneshot;
use podium_std_ext::MutexExt as _;

/// Tracks whether the log is blocked on a resource, usually disk space.
#[derive(Debug, Default)]
pub(crate) struct SpaceMonitor {
    full: AtomicBool,
    /// The tasks to wake when the log cannot grow: one per in-flight write, plus some that were cancelled.
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
}

impl SpaceMonitor {
    pub(crate) fn is_full(&self) -> bool {
        self.full.load(Ordering::Acquire)
    }

    pub(super) fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::Release);
        if full {
            self.waiting().clear();
        }
    }

    /// Resolves when the log cannot grow.
    pub(crate) async fn until_full(&self) {
        loop {
            // Register before checking, so that no notification is missed.
            let notified = self.register();
            if self.is_full() {
                return;
            }
            let _ = notified.await;
        }
    }

    fn register(&self) -> oneshot::Receiver<()> {
        let mut waiting = self.waiting();
        // Prune only before the vector grows, which amortizes to two checks per write.
        if waiting.len() == waiting.capacity() {
            waiting.retain(|sender| !sender.is_canceled());
            let left = waiting.len();
            waiting.reserve(left);
        }
        let (sender, receiver) = oneshot::channel();
        waiting.push(sender);
        receiver
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<oneshot::Sender<()>>> {
        self.waiting.lock_unpoisoned()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Context, Wake, Waker};

    use futures::FutureExt as _;

    use super::*;

    #[derive(Default)]
    struct WakeFlag(AtomicBool);

    impl Wake for WakeFlag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn waiters_are_not_woken_before_log_is_full() {
        let room = SpaceMonitor::default();
        let wait = |_| {
            let (mut full, woken) = (room.until_full().boxed(), Arc::<WakeFlag>::default());
            let waker = Waker::from(Arc::clone(&woken));
            assert!(full.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
            (full, woken)
        };
        let all: Vec<_> = (0..1000).map(wait).collect();
        assert!(!all.iter().any(|(_, woken)| woken.0.load(Ordering::Relaxed)));
        room.set_full(true);
        for (full, woken) in all {
            assert!(woken.0.load(Ordering::Relaxed) && full.now_or_never().is_some());
        }
    }

    #[test]
    fn cancelled_waiters_are_pruned() {
        let room = SpaceMonitor::default();
        for _ in 0..1000 {
            assert_eq!(room.until_full().now_or_never(), None);
        }
        assert!(room.waiting().len() < 10);
    }
}
