//! What a watch takes of memory.
//!
//! It begins with what every request has. Once it has told what there was it is little more than a place in the history, and one client may
//! have thousands: it moves to the memory that is kept for those, and takes its client's only for events that are on their way. If there is
//! no room there it keeps what it has, so nobody has fewer watches for those of others.

use std::time::Duration;

use bytes::Bytes;
use podium_limits::Quota;

use super::connection::clients::MemoryPermit;
use super::connection::limits::{BODY_WEIGHT, WATCH_BYTES};

/// What an event takes beside its object.
const EVENT_BYTES: usize = 256;
/// An event waits for memory so long, then twice as long, and so on: ten seconds in all. Meanwhile it keeps an object that the history
/// may have given up.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const PAUSES: u32 = 11;

/// See the module.
pub(super) struct WatchMemory {
    /// Of the client; nothing once it has moved.
    own: MemoryPermit,
    /// Where to move, and what it takes there, until that was tried.
    wanted: Option<(Quota<String>, usize)>,
    place: Option<MemoryPermit>,
}

/// A line that counts until it has left.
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
    /// Takes over the memory of a request whose selectors are so long.
    pub(super) fn new(
        request: &MemoryPermit,
        watches: &Quota<String>,
        selector_bytes: usize,
    ) -> Self {
        let wanted = Some((watches.clone(), WATCH_BYTES + selector_bytes * BODY_WEIGHT));
        Self { own: request.hand_over(), wanted, place: None }
    }

    /// Whether it has yet to try to move.
    pub(super) fn is_new(&self) -> bool {
        self.wanted.is_some()
    }

    /// There is nothing to tell for now.
    pub(super) fn settle(&mut self) {
        let Some((watches, bytes)) = self.wanted.take() else { return };
        self.place = watches.take(self.own.who().clone(), bytes);
        if self.place.is_some() {
            drop(self.own.hand_over());
        }
    }

    /// Waits for memory for an object of this size; gives what makes a line count as that. `None` if the client does not take its events.
    pub(super) async fn room(&self, bytes: usize) -> Option<impl FnOnce(Bytes) -> Bytes + use<>> {
        let (mut memory, mut pauses) = (None, 0..PAUSES);
        let bytes = bytes + EVENT_BYTES;
        while let Some(place) = &self.place {
            // Who takes all the memory of a class of clients does not end the watches of the others.
            memory = self.own.beside(bytes).or_else(|| place.beside(bytes));
            if memory.is_some() {
                break;
            }
            tokio::time::sleep(FIRST_PAUSE.saturating_mul(1_u32 << pauses.next()?)).await;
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
    async fn a_quiet_watch_takes_its_clients_memory_only_for_what_is_unsent() {
        let client = Quota::new(QuotaLimits { all: 1000, each: 1000 });
        let watches = Quota::new(QuotaLimits { all: WATCH_BYTES, each: WATCH_BYTES });
        let [first, second] = [(); 2].map(|()| {
            let mut quiet =
                WatchMemory::new(&client.take(String::new(), 400).expect("room"), &watches, 0);
            quiet.settle();
            quiet
        });
        assert_eq!((client.taken(), watches.taken()), (400, WATCH_BYTES), "one has found no place");
        let line = first.room(100).await.expect("room")(Bytes::from("line"));
        assert_eq!(client.taken(), 500 + EVENT_BYTES);
        assert!(first.room(100).now_or_never().is_none(), "the next one waits");
        assert!(second.room(100).now_or_never().is_some());
        drop((line, first, second));
        assert_eq!((client.taken(), watches.taken()), (0, 0));
    }
}
