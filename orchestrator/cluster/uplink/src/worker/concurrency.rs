//! Work of which thousands may be asked for at once: some at a time, the oldest first.
//!
//! All that is under way is in the runtime's queue, in front of the next heartbeat. What waits here is not.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// What takes longer does not work, but waits: for a slow node, or for a webhook. It goes on, and keeps nobody waiting.
const TURN: Duration = Duration::from_secs(1);

/// See the module. Clones are the same.
#[derive(Clone)]
pub(super) struct ConcurrencyLimit(Arc<Semaphore>);

/// One of them.
pub(super) struct Permit<'a>(Option<SemaphorePermit<'a>>);

impl ConcurrencyLimit {
    pub(super) fn new(at_once: usize) -> Self {
        Self(Arc::new(Semaphore::new(at_once)))
    }

    /// Waits for one. Who gives up loses their place.
    pub(super) async fn next(&self) -> Permit<'_> {
        // It is never closed.
        Permit(self.0.acquire().await.ok())
    }
}

impl Permit<'_> {
    /// Does the work to its end; the turn may be over before.
    pub(super) async fn spend<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let in_turn = timeout(TURN, &mut work).await;
        drop(self.0);
        match in_turn {
            Ok(done) => done,
            Err(_) => work.await,
        }
    }
}
