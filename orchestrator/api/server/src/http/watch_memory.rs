//! Memory accounting for watches.
//!
//! A new watch reserves memory from its client's budget, like any request. After its initial events it needs very
//! little, and a client may have thousands of watches. The reservation is therefore moved to a separate pool for idle
//! watches, and the client is charged only for events that are being sent. If that pool is full, the watch keeps its
//! original reservation, so other clients' watches never reduce a client's budget.

use std::time::Duration;

use bytes::Bytes;
use podium_limits::Quota;

use super::connection::clients::MemoryPermit;
use super::connection::limits::{BODY_WEIGHT, WATCH_BYTES};

/// Memory overhead of an event besides its object.
const EVENT_BYTES: usize = 256;
/// Initial backoff while an event waits for memory. The backoff doubles until ten seconds have passed in total.
/// Meanwhile the event keeps an object in memory that the store may have compacted.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const PAUSES: u32 = 11;

/// The memory reservations of one watch.
pub(super) struct WatchMemory {
    /// The reservation in the client's memory pool. Empty once the watch has moved to the pool for idle watches.
    client_permit: MemoryPermit,
    /// The pool for idle watches and the bytes to reserve in it. `None` once the watch has tried to move there.
    idle_request: Option<(Quota<String>, usize)>,
    idle_permit: Option<MemoryPermit>,
}

/// An encoded event that holds its reservation until it is sent.
struct AccountedLine {
    line: Bytes,
    _memory: MemoryPermit,
}

impl AsRef<[u8]> for AccountedLine {
    fn as_ref(&self) -> &[u8] {
        &self.line
    }
}

impl WatchMemory {
    /// Creates a watch's memory accounting from its request's reservation. `selector_bytes` is the size of the
    /// request's selectors.
    pub(super) fn new(
        request: &MemoryPermit,
        watches: &Quota<String>,
        selector_bytes: usize,
    ) -> Self {
        let idle_request = Some((watches.clone(), WATCH_BYTES + selector_bytes * BODY_WEIGHT));
        Self { client_permit: request.transfer(), idle_request, idle_permit: None }
    }

    /// Returns true if the watch has not yet tried to move to the memory pool for idle watches.
    pub(super) fn is_new(&self) -> bool {
        self.idle_request.is_some()
    }

    /// Moves the watch's reservation to the memory pool for idle watches, if that pool has room.
    pub(super) fn mark_idle(&mut self) {
        let Some((watches, bytes)) = self.idle_request.take() else { return };
        self.idle_permit = watches.take(self.client_permit.owner().clone(), bytes);
        if self.idle_permit.is_some() {
            drop(self.client_permit.transfer());
        }
    }

    /// Reserves memory for an event and returns a function that attaches it to the encoded bytes. Only a watch that has
    /// moved to the pool for idle watches needs a reservation. Retries with exponential backoff, and then returns
    /// `None`, as the client is not reading.
    pub(super) async fn reserve(
        &self,
        bytes: usize,
    ) -> Option<impl FnOnce(Bytes) -> Bytes + use<>> {
        let mut memory = None;
        let mut attempts = 0..PAUSES;
        let bytes = bytes + EVENT_BYTES;
        while let Some(idle_permit) = &self.idle_permit {
            // Fall back to the idle pool, so that a client that exhausts its class cannot terminate others' watches.
            memory = self.client_permit.sibling(bytes).or_else(|| idle_permit.sibling(bytes));
            if memory.is_some() {
                break;
            }
            tokio::time::sleep(FIRST_PAUSE.saturating_mul(1_u32 << attempts.next()?)).await;
        }
        Some(move |line| match memory {
            Some(memory) => Bytes::from_owner(AccountedLine { line, _memory: memory }),
            None => line,
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use podium_limits::QuotaLimits;

    use super::*;

    #[tokio::test]
    async fn idle_watch_charges_its_client_only_for_unsent_events() {
        let client = Quota::with_size(
            &podium_limits::sizing::API_WATCH_BYTES,
            QuotaLimits { all: 1000, each: 1000 },
        );
        let watches = Quota::with_size(
            &podium_limits::sizing::API_WATCH_BYTES,
            QuotaLimits { all: WATCH_BYTES, each: WATCH_BYTES },
        );
        let [first, second] = [(); 2].map(|()| {
            let mut quiet =
                WatchMemory::new(&client.take(String::new(), 400).expect("room"), &watches, 0);
            quiet.mark_idle();
            quiet
        });
        assert_eq!((client.taken(), watches.taken()), (400, WATCH_BYTES), "one has found no place");
        let line = first.reserve(100).await.expect("room")(Bytes::from("line"));
        assert_eq!(client.taken(), 500 + EVENT_BYTES);
        assert!(first.reserve(100).now_or_never().is_none(), "the next one waits");
        assert!(second.reserve(100).now_or_never().is_some());
        drop((line, first, second));
        assert_eq!((client.taken(), watches.taken()), (0, 0));
    }
}
