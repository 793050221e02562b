//! FIFO concurrency limiter for work that thousands of nodes may request at once.
//!
//! Work that has started competes with heartbeats in the async runtime's queue and delays them. Work that waits in this limiter does not.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// Maximum time that a permit is held. Longer work is waiting on a slow node or a webhook, so it continues without blocking others.
const PERMIT_HOLD_MAX: Duration = Duration::from_secs(1);

/// A concurrency limiter. Clones share the same permits.
#[derive(Clone)]
pub(super) struct ConcurrencyLimit(Arc<Semaphore>);

/// A permit.
pub(super) struct Permit<'a>(Option<SemaphorePermit<'a>>);

impl ConcurrencyLimit {
    pub(super) fn new(permits: usize) -> Self {
        Self(Arc::new(Semaphore::new(permits)))
    }

    /// Waits for a permit. Cancelling loses the queue position.
    pub(super) async fn next(&self) -> Permit<'_> {
        // The semaphore is never closed.
        Permit(self.0.acquire().await.ok())
    }
}

impl Permit<'_> {
    /// Runs the work to completion. The permit may be released earlier.
    pub(super) async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let in_turn = timeout(PERMIT_HOLD_MAX, &mut work).await;
        drop(self.0);
        match in_turn {
            Ok(done) => done,
            Err(_) => work.await,
        }
    }
}
