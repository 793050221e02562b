//! A bounded set of connections that is shared fairly between their owners.
//!
//! A full pool makes room by closing the oldest connection of the owner with the most. A flooding client thus displaces
//! only its own connections.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

use crate::{Limit, LimitReached, QuotaLimits, source};

/// Maximum number of queued connections, each of which costs only its socket.
const QUEUE_LENGTH_MAX: usize = 1024;
/// If no slot is released for this long, the connections in the pool count as stalled.
const STALL_PERIOD: Duration = Duration::from_secs(1);
/// The longest wait, in stall periods. Go clients allow ten seconds for a handshake.
const PERIODS_MAX: usize = 8;

/// It closes a connection by dropping that connection's `Closer`. Clones share state.
#[derive(Debug)]
pub struct ConnectionPool<Closer, Owner>(Arc<Mutex<Table<Closer, Owner>>>);

/// Connections whose clients are known only by their addresses.
pub type UnauthenticatedPool<Closer> = ConnectionPool<Closer, IpAddr>;

#[derive(Debug)]
struct Table<Closer, Owner> {
    limit: &'static Limit,
    limits: QuotaLimits,
    /// The last sequence number that was assigned; smaller numbers are older connections.
    last_number: u64,
    slots: BTreeMap<Owner, BTreeMap<u64, Closer>>,
    count: usize,
    queue: BTreeMap<u64, Queued<Closer, Owner>>,
    /// The number of slots that were released other than by eviction.
    releases: u64,
}

#[derive(Debug)]
struct Queued<Closer, Owner> {
    owner: Owner,
    closer: Closer,
    waker: Waker,
}

/// A connection's slot in the pool or its queue, released on drop.
#[derive(Debug)]
pub struct ConnectionSlot<Closer, Owner: Ord + Clone = IpAddr> {
    pool: ConnectionPool<Closer, Owner>,
    owner: Owner,
    number: u64,
}

impl<Closer, Owner> Clone for ConnectionPool<Closer, Owner> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<Closer> UnauthenticatedPool<Closer> {
    /// Admits a connection, evicting another if a limit is exceeded.
    #[must_use]
    pub fn enter(&self, address: IpAddr, closer: Closer) -> ConnectionSlot<Closer> {
        self.admit(self.lock(), source(address), closer)
    }

    /// Admits a connection if there is room, and otherwise queues it. Await [`ConnectionSlot::wait_for_admission`]
    /// before serving it.
    #[must_use]
    pub fn enqueue(&self, address: IpAddr, closer: Closer) -> ConnectionSlot<Closer> {
        let owner = source(address);
        let mut table = self.lock();
        if table.has_room(&owner) || table.queue.len() >= QUEUE_LENGTH_MAX {
            return self.admit(table, owner, closer);
        }
        let number = table.take_number();
        table.queue.insert(number, Queued { owner, closer, waker: Waker::noop().clone() });
        ConnectionSlot { pool: self.clone(), owner, number }
    }
}

impl<Closer, Owner: Ord + Clone> ConnectionPool<Closer, Owner> {
    #[must_use]
    pub fn new(limit: &'static Limit) -> Self {
        Self::with_size(limit, limit.quota())
    }

    /// Creates a pool that reports to `limit`, but has another size.
    #[must_use]
    pub fn with_size(limit: &'static Limit, limits: QuotaLimits) -> Self {
        Self(Arc::new(Mutex::new(Table {
            limit,
            limits,
            last_number: 0,
            slots: BTreeMap::new(),
            count: 0,
            queue: BTreeMap::new(),
            releases: 0,
        })))
    }

    /// Admits a connection if there is room, or in place of one whose owner has more.
    ///
    /// # Errors
    /// The owner has its share already.
    pub fn try_enter(
        &self,
        owner: Owner,
        make_closer: impl FnOnce() -> Closer,
    ) -> Result<ConnectionSlot<Closer, Owner>, LimitReached> {
        let table = self.lock();
        let count_with_new = table.count_of(&owner) + 1;
        if !table.has_room(&owner)
            && table.slots.values().all(|other| other.len() <= count_with_new)
        {
            return Err(table.limit.report());
        }
        Ok(self.admit(table, owner, make_closer()))
    }

    /// Closes the connection that would be evicted next. Returns `false` if the pool is empty.
    pub fn close_one(&self) -> bool {
        let closed = self.lock().remove_oldest_of_fullest();
        closed.is_some()
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.lock().count
    }

    fn admit(
        &self,
        mut table: MutexGuard<'_, Table<Closer, Owner>>,
        owner: Owner,
        closer: Closer,
    ) -> ConnectionSlot<Closer, Owner> {
        let number = table.take_number();
        table.insert(owner.clone(), number, closer);
        let evicted = table.make_room(&owner);
        drop(table);
        // Close outside the lock, so that it cannot block other connections.
        drop(evicted);
        ConnectionSlot { pool: self.clone(), owner, number }
    }

    fn lock(&self) -> MutexGuard<'_, Table<Closer, Owner>> {
        self.0.lock_unpoisoned()
    }
}

impl<Closer, Owner: Ord + Clone> Table<Closer, Owner> {
    fn take_number(&mut self) -> u64 {
        self.last_number = self.last_number.saturating_add(1);
        self.last_number
    }

    fn count_of(&self, owner: &Owner) -> usize {
        self.slots.get(owner).map_or(0, BTreeMap::len)
    }

    fn has_room(&self, owner: &Owner) -> bool {
        self.count < self.limits.all && self.count_of(owner) < self.limits.each
    }

    fn insert(&mut self, owner: Owner, number: u64, closer: Closer) {
        self.slots.entry(owner).or_default().insert(number, closer);
        self.count += 1;
    }

    fn make_room(&mut self, newest: &Owner) -> Option<Closer> {
        let exceeds_share = self.count_of(newest) > self.limits.each;
        if !exceeds_share && self.count <= self.limits.all {
            return None;
        }
        self.limit.report();
        if exceeds_share { self.remove_oldest(newest) } else { self.remove_oldest_of_fullest() }
    }

    fn remove_oldest_of_fullest(&mut self) -> Option<Closer> {
        let (fullest, _) = self.slots.iter().max_by_key(|(_, connections)| {
            (connections.len(), Reverse(connections.keys().next()))
        })?;
        self.remove_oldest(&fullest.clone())
    }

    fn remove_oldest(&mut self, owner: &Owner) -> Option<Closer> {
        let number = *self.slots.get(owner)?.keys().next()?;
        self.remove(owner, number)
    }

    fn remove(&mut self, owner: &Owner, number: u64) -> Option<Closer> {
        let connections = self.slots.get_mut(owner)?;
        let closer = connections.remove(&number)?;
        self.count -= 1;
        if connections.is_empty() {
            self.slots.remove(owner);
        }
        Some(closer)
    }

    /// Removes a connection, and passes its slot to the first queued one that may have it.
    fn release(&mut self, owner: &Owner, number: u64) -> Option<Closer> {
        if let Some(queued) = self.queue.remove(&number) {
            return Some(queued.closer);
        }
        let closer = self.remove(owner, number)?;
        self.releases = self.releases.wrapping_add(1);
        if let Some((&next, _)) = self.queue.iter().find(|(_, queued)| self.has_room(&queued.owner))
        {
            self.dequeue(next);
        }
        Some(closer)
    }

    fn dequeue(&mut self, number: u64) {
        if let Some(Queued { owner, closer, waker }) = self.queue.remove(&number) {
            self.insert(owner, number, closer);
            waker.wake();
        }
    }
}

impl<Closer, Owner: Ord + Clone> ConnectionSlot<Closer, Owner> {
    /// Waits in the queue while other connections make progress, and otherwise evicts one. An owner without a slot
    /// waits only one period.
    pub async fn wait_for_admission<Timer: Future<Output = ()>>(
        &self,
        sleep: impl Fn(Duration) -> Timer,
    ) {
        for _ in 0..PERIODS_MAX {
            let releases_before = self.pool.lock().releases;
            if self.is_admitted_before(sleep(STALL_PERIOD)).await {
                return;
            }
            let table = self.pool.lock();
            if table.releases == releases_before || table.count_of(&self.owner) == 0 {
                break;
            }
        }
        let mut table = self.pool.lock();
        table.dequeue(self.number);
        let evicted = table.make_room(&self.owner);
        drop(table);
        drop(evicted);
    }

    async fn is_admitted_before(&self, timer: impl Future<Output = ()>) -> bool {
        let mut timer = pin!(timer);
        poll_fn(|context| {
            match self.pool.lock().queue.get_mut(&self.number) {
                Some(queued) => queued.waker.clone_from(context.waker()),
                None => return Poll::Ready(true),
            }
            timer.as_mut().poll(context).map(|()| false)
        })
        .await
    }

    /// Removes an authenticated connection from the pool. It stays open while the returned closer is held. Returns
    /// `None` if it was already evicted.
    #[must_use]
    pub fn leave(self) -> Option<Closer> {
        self.pool.lock().release(&self.owner, self.number)
    }
}

impl<Closer, Owner: Ord + Clone> Drop for ConnectionSlot<Closer, Owner> {
    fn drop(&mut self) {
        let closer = self.pool.lock().release(&self.owner, self.number);
        drop(closer);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;
    use crate::sizing::API_HANDSHAKES;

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
        let pool =
            UnauthenticatedPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 64, each: 48 });
        let greedy: Vec<_> = (0..200).map(|_| connect(&pool, [10, 0, 0, 1])).collect();
        assert_eq!(open(&greedy), 48, "one address leaves room");
        assert!(greedy[199].open.strong_count() > 0 && greedy[0].open.strong_count() == 0);
        let modest: Vec<_> = (2..42).map(|host| connect(&pool, [10, 0, 0, host])).collect();
        assert_eq!((open(&greedy), open(&modest), pool.count()), (24, 40, 64));
    }

    #[test]
    fn new_connection_is_not_evicted_before_older_ones() {
        let pool =
            UnauthenticatedPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 64, each: 16 });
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
        let pool = UnauthenticatedPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 8, each: 8 });
        assert!(!pool.close_one());
        let both = [connect(&pool, [10, 0, 0, 1]), connect(&pool, [10, 0, 0, 2])];
        assert!(pool.close_one());
        assert_eq!((both[0].open.strong_count(), both[1].open.strong_count()), (0, 1));
    }

    #[test]
    fn ipv6_subnet_counts_as_one_client() {
        let pool =
            UnauthenticatedPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 64, each: 4 });
        let address = |host: u16| IpAddr::from([0x2001, 0xdb8, 0, 1, 0, 0, 0, host]);
        let all: Vec<_> = (0..50).map(|host| connect(&pool, address(host))).collect();
        assert_eq!(open(&all), 4);
        let mapped = IpAddr::from(std::net::Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped());
        assert_eq!(source(mapped), IpAddr::from([10, 0, 0, 1]));
    }

    fn is_ready(future: impl Future) -> bool {
        pin!(future).poll(&mut std::task::Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn burst_is_admitted_in_order_without_an_eviction() {
        let pool = UnauthenticatedPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 8, each: 2 });
        let mut slots: Vec<_> =
            (0..500).map(|number| pool.enqueue([10, 0, 0, 1].into(), number)).collect();
        let is_admitted = |slot: &ConnectionSlot<i32>| {
            is_ready(slot.wait_for_admission(|_| std::future::pending()))
        };
        assert!(
            is_admitted(&pool.enqueue([10, 0, 0, 2].into(), 0)),
            "another address does not wait"
        );
        for number in 0..500 {
            assert!(is_admitted(&slots[0]) && !slots.get(2).is_some_and(is_admitted));
            assert_eq!(slots.remove(0).leave(), Some(number));
        }
    }

    #[test]
    fn queued_connection_evicts_a_stalled_one() {
        let pool = UnauthenticatedPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 1, each: 1 });
        let [stalled, queued] = [1, 2].map(|number| pool.enqueue([10, 0, 0, 1].into(), number));
        assert!(is_ready(queued.wait_for_admission(|_| std::future::ready(()))));
        assert_eq!((stalled.leave(), queued.leave()), (None, Some(2)));
    }

    #[test]
    fn owners_that_ask_for_everything_get_equal_shares() {
        let pool = ConnectionPool::with_size(&API_HANDSHAKES, QuotaLimits { all: 12, each: 12 });
        let fill =
            |owner| std::iter::from_fn(|| pool.try_enter(owner, || ()).ok()).collect::<Vec<_>>();
        let slots = ["a", "b", "c"].map(fill);
        assert_eq!(
            slots.map(|own| own.into_iter().filter_map(ConnectionSlot::leave).count()),
            [4, 4, 4]
        );
    }
}
