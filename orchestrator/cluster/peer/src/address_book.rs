//! The addresses at which other machines may be reachable, each with a backoff for failed connection attempts.
//!
//! Addresses come from the config (never evicted), multicast announcements, peers' hello messages, inbound connections and the previous
//! run. None is trusted until the key of the machine at that address is verified. When the book is full, the address that has failed the
//! longest is evicted.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use podium_bootstrap::Fingerprint;

/// Capacity. A flood evicts only failing addresses.
const ADDRESSES_MAX: usize = 512;
/// Maximum number of addresses dialled and gossiped per machine.
pub(crate) const PER_MACHINE_MAX: usize = 8;

#[derive(Clone, Debug)]
struct Entry {
    /// Whether the address is in the config.
    listed: bool,
    /// The key last seen at, or reported for, this address.
    key: Option<Fingerprint>,
    /// Monotonic time at which the key was seen or reported.
    at: Duration,
    /// Whether a dial or session is using the address.
    busy: bool,
    /// Earliest time of the next dial.
    next: Duration,
    failures: u32,
}

#[derive(Debug)]
pub(crate) struct AddressBook {
    me: Fingerprint,
    retry: (Duration, Duration),
    entries: BTreeMap<SocketAddr, Entry>,
}

impl AddressBook {
    pub(crate) fn new(me: Fingerprint, retry: (Duration, Duration)) -> Self {
        Self { me, retry, entries: BTreeMap::new() }
    }

    /// Adds an address. Returns `true` if it is new or its key has changed.
    pub(crate) fn learn(
        &mut self,
        address: SocketAddr,
        key: Option<Fingerprint>,
        listed: bool,
        now: Duration,
    ) -> bool {
        if key == Some(self.me) && !listed || address.port() == 0 || address.ip().is_unspecified() {
            return false;
        }
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.listed |= listed;
            let changed = key.is_some() && entry.key != key;
            if changed && !entry.busy {
                (entry.key, entry.failures, entry.next) = (key, 0, now);
            }
            if key.is_some() && entry.key == key {
                entry.at = now;
            }
            return changed;
        }
        if self.entries.len() >= ADDRESSES_MAX && !self.evict_one() {
            return false;
        }
        let entry = Entry { listed, key, at: now, busy: false, next: now, failures: 0 };
        self.entries.insert(address, entry);
        true
    }

    /// Evicts the worst evictable address.
    fn evict_one(&mut self) -> bool {
        let evictable = self.entries.iter().filter(|(_, entry)| !entry.listed && !entry.busy);
        let worst = evictable
            .max_by_key(|(_, entry)| (entry.failures, std::cmp::Reverse(entry.at)))
            .map(|(address, _)| *address);
        worst.is_some_and(|address| self.entries.remove(&address).is_some())
    }

    /// Returns the addresses to dial now and marks each busy until [`AddressBook::done`]. Skips connected machines, as reported by `has`.
    pub(crate) fn due(
        &mut self,
        now: Duration,
        has: impl Fn(&Fingerprint) -> bool,
    ) -> Vec<SocketAddr> {
        let me = self.me;
        let due = self.entries.iter_mut().filter(|(_, entry)| {
            let known = entry.key.is_some_and(|key| key == me || has(&key));
            !entry.busy && entry.next <= now && !known
        });
        due.map(|(address, entry)| {
            entry.busy = true;
            *address
        })
        .collect()
    }

    /// When the next address is due.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.entries.values().filter(|entry| !entry.busy).map(|entry| entry.next).min()
    }

    /// Records the key found at an address.
    pub(crate) fn found(&mut self, address: SocketAddr, key: Fingerprint, now: Duration) {
        if let Some(entry) = self.entries.get_mut(&address) {
            (entry.key, entry.at, entry.failures) = (Some(key), now, 0);
        }
    }

    /// Ends a dial or session. The next dial is at least `wait` later.
    pub(crate) fn done(
        &mut self,
        address: SocketAddr,
        worked: bool,
        wait: Duration,
        now: Duration,
    ) {
        let (least, most) = self.retry;
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.busy = false;
            entry.failures = if worked { 0 } else { entry.failures.saturating_add(1) };
            let doubled = least.saturating_mul(1 << entry.failures.min(16)).min(most);
            entry.next = now.saturating_add(doubled.max(wait));
        }
    }

    /// Returns a machine's addresses, best first.
    pub(crate) fn of(&self, key: &Fingerprint) -> Vec<SocketAddr> {
        let mut known: Vec<_> =
            self.entries.iter().filter(|(_, entry)| entry.key.as_ref() == Some(key)).collect();
        known.sort_by_key(|(_, entry)| (!entry.busy, entry.failures, std::cmp::Reverse(entry.at)));
        known.into_iter().map(|(address, _)| *address).take(PER_MACHINE_MAX).collect()
    }

    /// Whether the config or an authenticated peer has listed this source address.
    pub(crate) fn expects(&self, address: IpAddr) -> bool {
        self.entries.keys().any(|known| known.ip().to_canonical() == address.to_canonical())
    }

    /// Returns the addresses of all machines, for gossip and for the next run.
    pub(crate) fn known(&self) -> BTreeMap<Fingerprint, Vec<SocketAddr>> {
        let mut known: BTreeMap<Fingerprint, Vec<SocketAddr>> = BTreeMap::new();
        for (address, entry) in &self.entries {
            if let Some(key) = entry.key.filter(|key| *key != self.me && entry.failures < 3) {
                let addresses = known.entry(key).or_default();
                if addresses.len() < PER_MACHINE_MAX {
                    addresses.push(*address);
                }
            }
        }
        known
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
        let mut book = AddressBook::new(key(0), RETRY);
        assert!(book.learn(address(1), None, false, seconds(0)));
        let mut now = seconds(0);
        let mut tries = 0;
        while now < seconds(60) {
            for due in book.due(now, |_| false) {
                tries += 1;
                book.done(due, false, Duration::ZERO, now);
            }
            now += Duration::from_millis(50);
        }
        assert!((12..30).contains(&tries), "{tries}");
    }

    #[test]
    fn connected_peers_and_own_key_are_not_dialled() {
        let mut book = AddressBook::new(key(0), RETRY);
        book.learn(address(1), Some(key(1)), false, seconds(0));
        book.learn(address(2), Some(key(1)), false, seconds(0));
        book.learn(address(3), None, true, seconds(0));
        assert_eq!(book.due(seconds(1), |it| *it == key(1)), [address(3)]);
        book.found(address(3), key(0), seconds(1));
        book.done(address(3), true, Duration::ZERO, seconds(1));
        assert_eq!(book.due(seconds(9), |_| false), [address(1), address(2)]);
        assert!(!book.known().contains_key(&key(0)));
    }

    #[test]
    fn address_with_new_key_is_dialled_immediately() {
        let mut book = AddressBook::new(key(0), RETRY);
        book.learn(address(1), Some(key(1)), false, seconds(0));
        for _ in 0..9 {
            book.due(seconds(90), |_| false);
            book.done(address(1), false, seconds(100), seconds(90));
        }
        assert!(book.due(seconds(91), |_| false).is_empty());
        assert!(book.learn(address(1), Some(key(2)), false, seconds(91)));
        assert_eq!(book.due(seconds(91), |_| false), [address(1)]);
        assert_eq!(book.of(&key(2)), [address(1)]);
        assert!(book.of(&key(1)).is_empty());
    }

    #[test]
    fn address_flood_keeps_configured_and_busy_entries() {
        let mut book = AddressBook::new(key(0), RETRY);
        book.learn(address(1), None, true, seconds(0));
        book.learn(address(2), Some(key(2)), false, seconds(0));
        assert_eq!(book.due(seconds(0), |_| false).len(), 2);
        for number in 3..2000 {
            book.learn(address(number), None, false, seconds(1));
        }
        assert_eq!(book.entries.len(), ADDRESSES_MAX);
        assert!(book.entries.contains_key(&address(1)) && book.entries.contains_key(&address(2)));
    }
}
