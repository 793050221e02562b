//! Tracks which peers are reachable during cluster bootstrap, from the hellos (periodic status messages) that machines
//! exchange.
//!
//! Every machine sends its hello to every peer and receives the peer's hello in response. Only a response makes a peer
//! reachable, because connectivity may be one-way. A request only updates the state of a known peer. Hellos arrive over
//! two connections and may be reordered, so they carry sequence numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Fingerprint, Hello, ReceivedHello};

/// Maximum number of tracked peers. The least recently seen is evicted.
const PEERS_MAX: usize = 256;

/// The sequence number of a hello (a machine's periodic status message), used to detect reordering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HelloSequence {
    /// A random value that changes at each process start.
    pub epoch: u64,
    /// Number of hellos since the process started.
    pub count: u64,
}

/// Tracks the sequence number of each peer's latest status message (hello).
#[derive(Clone, Debug, Default)]
pub struct HelloTracker {
    orders: BTreeMap<Fingerprint, HelloSequence>,
}

impl HelloTracker {
    /// Records a status message (hello) from the peer authenticated as `key`. `is_response` means that it is a response
    /// to this machine's hello. Returns whether anything changed.
    pub fn record(
        &mut self,
        hellos: &mut BTreeMap<Fingerprint, ReceivedHello>,
        (key, hello, order): (Fingerprint, Hello, HelloSequence),
        is_response: bool,
        now: Duration,
    ) -> bool {
        // Only a response shows that the peer is reachable from here, so only a response adds a peer or refreshes its
        // time. A hello that was overtaken by a newer one does not replace it.
        let is_outdated = self.is_older(key, order);
        let Some(previous) = hellos.get_mut(&key) else {
            if is_response {
                evict_oldest(hellos);
                hellos.insert(key, ReceivedHello { hello, at: now });
            }
            return is_response;
        };
        let changed = !is_outdated && previous.hello != hello;
        if changed {
            previous.hello = hello;
        }
        if is_response {
            previous.at = now;
        }
        changed || is_response
    }

    fn is_older(&mut self, key: Fingerprint, order: HelloSequence) -> bool {
        let newest = self.orders.get(&key);
        if newest.is_some_and(|newest| newest.epoch == order.epoch && newest.count > order.count) {
            return true;
        }
        if self.orders.len() >= PEERS_MAX {
            self.orders.clear();
        }
        self.orders.insert(key, order);
        false
    }
}

fn evict_oldest(hellos: &mut BTreeMap<Fingerprint, ReceivedHello>) {
    if hellos.len() < PEERS_MAX {
        return;
    }
    let oldest = hellos.iter().min_by_key(|(_, received)| received.at).map(|(key, _)| *key);
    if let Some(key) = oldest {
        hellos.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{BootstrapState, MachineIdentity};
    use super::*;

    fn hello(name: &str) -> (Fingerprint, Hello) {
        let machine = MachineIdentity { member: 1, name: name.to_owned(), public_key: vec![1] };
        let key = machine.fingerprint();
        let standing = BootstrapState::Blank { accepted: None };
        (key, Hello { machine, expect: 3, standing, sees: BTreeMap::new(), choice: None })
    }

    #[test]
    fn peer_is_added_only_by_a_response_and_out_of_order_hellos_are_ignored() {
        let (mut hearing, mut heard) = (HelloTracker::default(), BTreeMap::new());
        let mut record = |name: &str, count, asked, at| {
            let (key, hello) = hello(name);
            let order = HelloSequence { epoch: 9, count };
            let changed =
                hearing.record(&mut heard, (key, hello, order), asked, Duration::from_secs(at));
            let known = heard.get(&key);
            (changed, known.map(|it| (it.hello.machine.name.clone(), it.at.as_secs())))
        };
        assert_eq!(record("first", 1, false, 1), (false, None));
        let known = |name: &str, at| Some((name.to_owned(), at));
        assert_eq!(record("second", 2, true, 2), (true, known("second", 2)));
        assert_eq!(record("third", 3, false, 3), (true, known("third", 2)));
        assert_eq!(record("second", 2, true, 4), (true, known("third", 4)));
        assert_eq!(record("third", 3, false, 5), (false, known("third", 4)));
    }
}
