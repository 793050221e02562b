//! Connections of those who have proven nothing yet.
//!
//! There is always room for one more: the oldest connection of the address that has the most makes it. So whoever holds many
//! competes with itself, and one that proves itself within the time in which others open a few dozen connections gets in.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use crate::{QuotaLimits, source};

/// See the module. A connection is closed by dropping its `Closer`. Cheap to clone.
#[derive(Debug)]
pub struct UnauthenticatedPool<Closer>(Arc<Mutex<Table<Closer>>>);

#[derive(Debug)]
struct Table<Closer> {
    bounds: QuotaLimits,
    /// Counts those that have come: a smaller number is an older connection.
    next: u64,
    places: BTreeMap<IpAddr, BTreeMap<u64, Closer>>,
}

/// The place of a connection; free when dropped.
#[derive(Debug)]
pub struct ConnectionSlot<Closer> {
    strangers: UnauthenticatedPool<Closer>,
    source: IpAddr,
    number: u64,
}

impl<Closer> Clone for UnauthenticatedPool<Closer> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<Closer> UnauthenticatedPool<Closer> {
    /// Nobody is there.
    #[must_use]
    pub fn new(bounds: QuotaLimits) -> Self {
        Self(Arc::new(Mutex::new(Table { bounds, next: 0, places: BTreeMap::new() })))
    }

    /// Lets a connection in, and closes another if that is one too many.
    #[must_use]
    pub fn enter(&self, address: IpAddr, closer: Closer) -> ConnectionSlot<Closer> {
        let source = source(address);
        let mut table = self.lock();
        let number = table.next;
        table.next = table.next.saturating_add(1);
        table.places.entry(source).or_default().insert(number, closer);
        let displaced = table.make_room(source);
        drop(table);
        // Whatever closing does, it does not hold up the others.
        drop(displaced);
        ConnectionSlot { strangers: self.clone(), source, number }
    }

    /// Closes the connection that would make room for the next; `false` if there is none.
    pub fn close_one(&self) -> bool {
        let closed = self.lock().remove_oldest_of_fullest();
        closed.is_some()
    }

    /// How many there are.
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
        self.places.values().map(BTreeMap::len).sum()
    }

    fn make_room(&mut self, newest: IpAddr) -> Option<Closer> {
        if self.places.get(&newest).is_some_and(|own| own.len() > self.bounds.each) {
            return self.remove_oldest(newest);
        }
        if self.count() > self.bounds.all { self.remove_oldest_of_fullest() } else { None }
    }

    fn remove_oldest_of_fullest(&mut self) -> Option<Closer> {
        let oldest = |own: &BTreeMap<u64, Closer>| own.keys().next().copied();
        let fullest = self
            .places
            .iter()
            .max_by_key(|(_, own)| (own.len(), std::cmp::Reverse(oldest(own))))
            .map(|(source, _)| *source)?;
        self.remove_oldest(fullest)
    }

    fn remove_oldest(&mut self, source: IpAddr) -> Option<Closer> {
        let number = *self.places.get(&source)?.keys().next()?;
        self.remove(source, number)
    }

    fn remove(&mut self, source: IpAddr, number: u64) -> Option<Closer> {
        let own = self.places.get_mut(&source)?;
        let closer = own.remove(&number);
        if own.is_empty() {
            self.places.remove(&source);
        }
        closer
    }
}

impl<Closer> ConnectionSlot<Closer> {
    /// Leaves the strangers: whoever is there has proven something. The connection stays open while the closer is kept; `None` if it
    /// is closed already.
    #[must_use]
    pub fn leave(self) -> Option<Closer> {
        self.strangers.lock().remove(self.source, self.number)
    }
}

impl<Closer> Drop for ConnectionSlot<Closer> {
    fn drop(&mut self) {
        let closer = self.strangers.lock().remove(self.source, self.number);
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

    fn connect(strangers: &UnauthenticatedPool<Arc<()>>, address: impl Into<IpAddr>) -> Connection {
        let closer = Arc::new(());
        let open = Arc::downgrade(&closer);
        Connection { open, _place: strangers.enter(address.into(), closer) }
    }

    fn open(connections: &[Connection]) -> usize {
        connections.iter().filter(|it| it.open.strong_count() > 0).count()
    }

    #[test]
    fn whoever_holds_the_most_makes_room() {
        let strangers = UnauthenticatedPool::new(QuotaLimits { all: 64, each: 48 });
        let greedy: Vec<_> = (0..200).map(|_| connect(&strangers, [10, 0, 0, 1])).collect();
        assert_eq!(open(&greedy), 48, "one address leaves room");
        assert!(greedy[199].open.strong_count() > 0 && greedy[0].open.strong_count() == 0);
        let modest: Vec<_> = (2..42).map(|host| connect(&strangers, [10, 0, 0, host])).collect();
        assert_eq!((open(&greedy), open(&modest), strangers.count()), (24, 40, 64));
    }

    #[test]
    fn a_newcomer_stays_while_as_many_more_come_as_there_are_places() {
        let strangers = UnauthenticatedPool::new(QuotaLimits { all: 64, each: 16 });
        let from = |number: u16| [10, 0, (number >> 8) as u8, number as u8];
        let mut crowd: Vec<_> = (1..300).map(|number| connect(&strangers, from(number))).collect();
        let newcomer = connect(&strangers, [10, 1, 0, 1]);
        crowd.extend((300..363).map(|number| connect(&strangers, from(number))));
        assert!(newcomer.open.strong_count() > 0, "nobody came in vain");
        assert_eq!(strangers.count(), 64);
        drop((crowd, newcomer));
        assert!(strangers.lock().places.is_empty());
    }

    #[test]
    fn when_descriptors_run_out_the_oldest_goes() {
        let strangers = UnauthenticatedPool::new(QuotaLimits { all: 8, each: 8 });
        assert!(!strangers.close_one());
        let both = [connect(&strangers, [10, 0, 0, 1]), connect(&strangers, [10, 0, 0, 2])];
        assert!(strangers.close_one());
        assert_eq!((both[0].open.strong_count(), both[1].open.strong_count()), (0, 1));
    }

    #[test]
    fn a_host_with_a_whole_network_counts_once() {
        let strangers = UnauthenticatedPool::new(QuotaLimits { all: 64, each: 4 });
        let address = |host: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, host]);
        let all: Vec<_> = (0..50).map(|host| connect(&strangers, address(host))).collect();
        assert_eq!(open(&all), 4);
        let mapped = IpAddr::from(std::net::Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped());
        assert_eq!(source(mapped), IpAddr::from([10, 0, 0, 1]));
    }
}
