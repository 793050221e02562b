//! The addresses at which other machines may be reachable, each with a backoff for failed connection attempts.
//!
//! Addresses come from the config (never evicted), multicast announcements, peers' hello messages, inbound connections
//! and the previous run. None is trusted until the key of the machine at that address is verified. When the book is
//! full, the address that has failed the longest is evicted.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use podium_bootstrap::Fingerprint;

/// Maximum number of addresses in the address book. A flood of new addresses evicts only those that fail to connect.
const ADDRESSES_MAX: usize = 512;
/// Maximum number of addresses dialled and gossiped per machine.
pub(crate) const PER_MACHINE_MAX: usize = 8;

#[derive(Clone, Debug)]
struct Entry {
    /// Whether the address is in the config.
    is_configured: bool,
    /// The key last seen at, or reported for, this address.
    key: Option<Fingerprint>,
    /// Monotonic time at which `key` was seen or reported.
    key_seen_at: Duration,
    /// Whether a dial or session is using the address.
    is_busy: bool,
    /// Earliest time of the next dial.
    next_dial: Duration,
    failures: u32,
}

#[derive(Debug)]
pub(crate) struct AddressBook {
    me: Fingerprint,
    retry_min: Duration,
    retry_max: Duration,
    entries: BTreeMap<SocketAddr, Entry>,
}

impl AddressBook {
    pub(crate) fn new(me: Fingerprint, (retry_min, retry_max): (Duration, Duration)) -> Self {
        Self { me, retry_min, retry_max, entries: BTreeMap::new() }
    }

    /// Adds an address. Returns `true` if it is new or its key has changed.
    pub(crate) fn learn(
        &mut self,
        address: SocketAddr,
        key: Option<Fingerprint>,
        is_configured: bool,
        now: Duration,
    ) -> bool {
        let is_own_discovered = key == Some(self.me) && !is_configured;
        let is_dialable = address.port() != 0 && !address.ip().is_unspecified();
        if is_own_discovered || !is_dialable {
            return false;
        }
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.is_configured |= is_configured;
            let changed = key.is_some() && entry.key != key;
            // An entry keeps its key while it is being dialled or has a session.
            if changed && !entry.is_busy {
                entry.key = key;
                entry.failures = 0;
                entry.next_dial = now;
            }
            if key.is_some() && entry.key == key {
                entry.key_seen_at = now;
            }
            return changed;
        }
        if self.entries.len() >= ADDRESSES_MAX && !self.evict_one() {
            return false;
        }
        let entry = Entry {
            is_configured,
            key,
            key_seen_at: now,
            is_busy: false,
            next_dial: now,
            failures: 0,
        };
        self.entries.insert(address, entry);
        true
    }

    /// Evicts the address with the most failures, except those that are configured or in use. Returns whether there was
    /// one.
    fn evict_one(&mut self) -> bool {
        let evictable =
            self.entries.iter().filter(|(_, entry)| !entry.is_configured && !entry.is_busy);
        let worst = evictable
            .max_by_key(|(_, entry)| (entry.failures, std::cmp::Reverse(entry.key_seen_at)))
            .map(|(address, _)| *address);
        worst.is_some_and(|address| self.entries.remove(&address).is_some())
    }

    /// Returns the addresses to dial now and marks each busy until [`AddressBook::finish_dial`]. Skips connected
    /// machines, as reported by `is_connected`.
    pub(crate) fn take_due(
        &mut self,
        now: Duration,
        is_connected: impl Fn(&Fingerprint) -> bool,
    ) -> Vec<SocketAddr> {
        let me = self.me;
        let due = self.entries.iter_mut().filter(|(_, entry)| {
            let needs_no_dial = entry.key.is_some_and(|key| key == me || is_connected(&key));
            !entry.is_busy && entry.next_dial <= now && !needs_no_dial
        });
        due.map(|(address, entry)| {
            entry.is_busy = true;
            *address
        })
        .collect()
    }

    /// When the next address is due.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.entries.values().filter(|entry| !entry.is_busy).map(|entry| entry.next_dial).min()
    }

    /// Records the key of the machine that responded at an address.
    pub(crate) fn record_key(&mut self, address: SocketAddr, key: Fingerprint, now: Duration) {
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.key = Some(key);
            entry.key_seen_at = now;
            entry.failures = 0;
        }
    }

    /// Ends a dial or session. The next dial is at least `wait` later.
    pub(crate) fn finish_dial(
        &mut self,
        address: SocketAddr,
        worked: bool,
        wait: Duration,
        now: Duration,
    ) {
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.is_busy = false;
            entry.failures = if worked { 0 } else { entry.failures.saturating_add(1) };
            let backoff =
                self.retry_min.saturating_mul(1 << entry.failures.min(16)).min(self.retry_max);
            entry.next_dial = now.saturating_add(backoff.max(wait));
        }
    }

    /// Returns a machine's addresses, best first.
    pub(crate) fn list_addresses(&self, key: &Fingerprint) -> Vec<SocketAddr> {
        let mut entries: Vec<_> =
            self.entries.iter().filter(|(_, entry)| entry.key.as_ref() == Some(key)).collect();
        entries.sort_by_key(|(_, entry)| {
            (!entry.is_busy, entry.failures, std::cmp::Reverse(entry.key_seen_at))
        });
        entries.into_iter().map(|(address, _)| *address).take(PER_MACHINE_MAX).collect()
    }

    /// Whether this source address is in the config or was reported by an authenticated peer.
    pub(crate) fn expects(&self, address: IpAddr) -> bool {
        self.entries.keys().any(|known| known.ip().to_canonical() == address.to_canonical())
    }

    /// Returns the addresses of all machines, to gossip to peers and to cache for the next process start.
    pub(crate) fn by_key(&self) -> BTreeMap<Fingerprint, Vec<SocketAddr>> {
        let mut by_key: BTreeMap<Fingerprint, Vec<SocketAddr>> = BTreeMap::new();
        for (address, entry) in &self.entries {
            if let Some(key) = entry.key.filter(|key| *key != self.me && entry.failures < 3) {
                let addresses = by_key.entry(key).or_default();
                if addresses.len() < PER_MACHINE_MAX {
                    addresses.push(*address);
                }
            }
        }
        by_key
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

    fn address(number: u16) -> SocketAddr {
        SocketAddr::from(([10, 77, (number >> 8) as u8, number as u8], 6444))
    }

    fn key(byte: u8) -> Fingerprint {
        Fingerprint([byte; 32])
    }

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn failing_address_backs_off() {
        let mut address_book = AddressBook::new(key(0), RETRY);
        assert!(address_book.learn(address(1), None, false, seconds(0)));
        let mut now = seconds(0);
        let mut tries = 0;
        while now < seconds(60) {
            for due in address_book.take_due(now, |_| false) {
                tries += 1;
                address_book.finish_dial(due, false, Duration::ZERO, now);
            }
            now += Duration::from_millis(50);
        }
        assert!((12..30).contains(&tries), "{tries}");
    }

    #[test]
    fn connected_peers_and_own_key_are_not_dialled() {
        let mut address_book = AddressBook::new(key(0), RETRY);
        address_book.learn(address(1), Some(key(1)), false, seconds(0));
        address_book.learn(address(2), Some(key(1)), false, seconds(0));
        address_book.learn(address(3), None, true, seconds(0));
        assert_eq!(address_book.take_due(seconds(1), |it| *it == key(1)), [address(3)]);
        address_book.record_key(address(3), key(0), seconds(1));
        address_book.finish_dial(address(3), true, Duration::ZERO, seconds(1));
        assert_eq!(address_book.take_due(seconds(9), |_| false), [address(1), address(2)]);
        assert!(!address_book.by_key().contains_key(&key(0)));
    }

    #[test]
    fn address_with_new_key_is_dialled_immediately() {
        let mut address_book = AddressBook::new(key(0), RETRY);
        address_book.learn(address(1), Some(key(1)), false, seconds(0));
        for _ in 0..9 {
            address_book.take_due(seconds(90), |_| false);
            address_book.finish_dial(address(1), false, seconds(100), seconds(90));
        }
        assert!(address_book.take_due(seconds(91), |_| false).is_empty());
        assert!(address_book.learn(address(1), Some(key(2)), false, seconds(91)));
        assert_eq!(address_book.take_due(seconds(91), |_| false), [address(1)]);
        assert_eq!(address_book.list_addresses(&key(2)), [address(1)]);
        assert!(address_book.list_addresses(&key(1)).is_empty());
    }

    #[test]
    fn address_flood_keeps_configured_and_busy_entries() {
        let mut address_book = AddressBook::new(key(0), RETRY);
        address_book.learn(address(1), None, true, seconds(0));
        address_book.learn(address(2), Some(key(2)), false, seconds(0));
        assert_eq!(address_book.take_due(seconds(0), |_| false).len(), 2);
        for number in 3..2000 {
            address_book.learn(address(number), None, false, seconds(1));
        }
        assert_eq!(address_book.entries.len(), ADDRESSES_MAX);
        assert!(
            address_book.entries.contains_key(&address(1))
                && address_book.entries.contains_key(&address(2))
        );
    }
}
