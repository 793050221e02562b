//! A size limit for a server's connections that have not authenticated yet.
//!
//! A new connection is always admitted. If the pool is full, the oldest connection of the source address with the most connections is
//! closed. A flooding client thus displaces only its own connections, and any client that authenticates before a few dozen more connections
//! arrive gets through.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use crate::{QuotaLimits, source};

/// A bounded pool of unauthenticated connections. It closes a connection by dropping that connection's `Closer`. Clones share state.
#[derive(Debug)]
pub struct UnauthenticatedPool<Closer>(Arc<Mutex<Table<Closer>>>);

#[derive(Debug)]
struct Table<Closer> {
    limits: QuotaLimits,
    /// The next sequence number; smaller numbers are older connections.
    next: u64,
    slots: BTreeMap<IpAddr, BTreeMap<u64, Closer>>,
}

/// A connection's slot in the pool, released on drop.
#[derive(Debug)]
pub struct ConnectionSlot<Closer> {
    pool: UnauthenticatedPool<Closer>,
    source: IpAddr,
    number: u64,
}

impl<Closer> Clone for UnauthenticatedPool<Closer> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<Closer> UnauthenticatedPool<Closer> {
    #[must_use]
    pub fn new(limits: QuotaLimits) -> Self {
        Self(Arc::new(Mutex::new(Table { limits, next: 0, slots: BTreeMap::new() })))
    }

    /// Admits a connection, evicting another if a limit is exceeded.
    #[must_use]
    pub fn enter(&self, address: IpAddr, closer: Closer) -> ConnectionSlot<Closer> {
        let source = source(address);
        let mut table = self.lock();
        let number = table.next;
        table.next = table.next.saturating_add(1);
        table.slots.entry(source).or_default().insert(number, closer);
        let evicted = table.make_room(source);
        drop(table);
        // Close outside the lock, so that it cannot block other connections.
        drop(evicted);
        ConnectionSlot { pool: self.clone(), source, number }
    }

    /// Closes the connection that would be evicted next. Returns `false` if the pool is empty.
    pub fn close_one(&self) -> bool {
        let closed = self.lock().remove_oldest_of_fullest();
        closed.is_some()
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.lock().count()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Table<Closer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<Closer> Table<Closer> {
    fn count(&self) -> usize {
        self.slots.values().map(BTreeMap::len).sum()
    }

    fn make_room(&mut self, newest: IpAddr) -> Option<Closer> {
        if self.slots.get(&newest).is_some_and(|own| own.len() > self.limits.each) {
            return self.remove_oldest(newest);
        }
        if self.count() > self.limits.all { self.remove_oldest_of_fullest() } else { None }
    }

    fn remove_oldest_of_fullest(&mut self) -> Option<Closer> {
        let oldest = |own: &BTreeMap<u64, Closer>| own.keys().next().copied();
        let fullest = self
            .slots
            .iter()
            .max_by_key(|(_, own)| (own.len(), std::cmp::Reverse(oldest(own))))
            .map(|(source, _)| *source)?;
        self.remove_oldest(fullest)
    }

    fn remove_oldest(&mut self, source: IpAddr) -> Option<Closer> {
        let number = *self.slots.get(&source)?.keys().next()?;
        self.remove(source, number)
    }

    fn remove(&mut self, source: IpAddr, number: u64) -> Option<Closer> {
        let own = self.slots.get_mut(&source)?;
        let closer = own.remove(&number);
        if own.is_empty() {
            self.slots.remove(&source);
        }
        closer
    }
}

impl<Closer> ConnectionSlot<Closer> {
    /// Removes an authenticated connection from the pool. It stays open while the returned closer is held. Returns `None` if it was already
    /// evicted.
    #[must_use]
    pub fn leave(self) -> Option<Closer> {
        self.pool.lock().remove(self.source, self.number)
    }
}

impl<Closer> Drop for ConnectionSlot<Closer> {
    fn drop(&mut self) {
        let closer = self.pool.lock().remove(self.source, self.number);
        drop(closer);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;

    struct Connection {
        open: Weak<()>,
        _place: ConnectionSlot<Arc<()>>,
    }

    fn connect(pool: &UnauthenticatedPool<Arc<()>>, address: impl Into<IpAddr>) -> Connection {
        let closer = Arc::new(());
        let open = Arc::downgrade(&closer);
        Connection { open, _place: pool.enter(address.into(), closer) }
    }

    fn open(connections: &[Connection]) -> usize {
        connections.iter().filter(|it| it.open.strong_count() > 0).count()
    }

    #[test]
    fn address_with_most_connections_is_evicted_first() {
        let pool = UnauthenticatedPool::new(QuotaLimits { all: 64, each: 48 });
        let greedy: Vec<_> = (0..200).map(|_| connect(&pool, [10, 0, 0, 1])).collect();
        assert_eq!(open(&greedy), 48, "one address leaves room");
        assert!(greedy[199].open.strong_count() > 0 && greedy[0].open.strong_count() == 0);
        let modest: Vec<_> = (2..42).map(|host| connect(&pool, [10, 0, 0, host])).collect();
        assert_eq!((open(&greedy), open(&modest), pool.count()), (24, 40, 64));
    }

    #[test]
    fn new_connection_survives_until_the_pool_turns_over() {
        let pool = UnauthenticatedPool::new(QuotaLimits { all: 64, each: 16 });
        let from = |number: u16| [10, 0, (number >> 8) as u8, number as u8];
        let mut crowd: Vec<_> = (1..300).map(|number| connect(&pool, from(number))).collect();
        let newcomer = connect(&pool, [10, 1, 0, 1]);
        crowd.extend((300..363).map(|number| connect(&pool, from(number))));
        assert!(newcomer.open.strong_count() > 0, "nobody came in vain");
        assert_eq!(pool.count(), 64);
        drop((crowd, newcomer));
        assert!(pool.lock().slots.is_empty());
    }

    #[test]
    fn close_one_evicts_the_oldest_connection() {
        let pool = UnauthenticatedPool::new(QuotaLimits { all: 8, each: 8 });
        assert!(!pool.close_one());
        let both = [connect(&pool, [10, 0, 0, 1]), connect(&pool, [10, 0, 0, 2])];
        assert!(pool.close_one());
        assert_eq!((both[0].open.strong_count(), both[1].open.strong_count()), (0, 1));
    }

    #[test]
    fn ipv6_subnet_counts_as_one_client() {
        let pool = UnauthenticatedPool::new(QuotaLimits { all: 64, each: 4 });
        let address = |host: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, host]);
        let all: Vec<_> = (0..50).map(|host| connect(&pool, address(host))).collect();
        assert_eq!(open(&all), 4);
        let mapped = IpAddr::from(std::net::Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped());
        assert_eq!(source(mapped), IpAddr::from([10, 0, 0, 1]));
    }
}
