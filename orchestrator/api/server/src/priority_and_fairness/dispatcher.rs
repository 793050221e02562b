//! API Priority and Fairness dispatcher, which allocates one API server's seats (units of concurrency) to requests.
//!
//! ```text
//!   enter ──► waiting ── dispatched ──► seated ── leave
//!     │ ▲                                 │ seated too long, idle, and others are waiting
//!     │ └──────── on resuming ◄──── without seats
//!     └─► rejected: new request, and its queue is full
//! ```
//!
//! Each priority level has nominal seats in proportion to its shares. Other levels borrow its unused lendable seats immediately (Kubernetes
//! rebalances every ten seconds).
//!
//! # Invariants
//!
//! - A level never waits for its own seats: lent seats are counted twice until they are returned.
//! - No request waits if it could be seated.
//! - A request that was admitted once is never rejected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::flow_schemas::Policy;
use super::priority_level::{LevelConfig, PriorityLevel, QueuePosition};

#[cfg(test)]
mod tests;

/// Request ID, increasing in arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId(pub(crate) u64);

/// A request for seats.
#[derive(Debug, Clone)]
pub(crate) struct SeatRequest {
    pub(crate) ticket: RequestId,
    pub(crate) level: Arc<str>,
    /// Hash of the request's flow.
    pub(crate) flow: u64,
    /// Estimated work in seats.
    pub(crate) width: u64,
}

/// The result of requesting seats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DispatchResult {
    Seated,
    /// Queued until [`Dispatcher::take_dispatched`] returns it.
    Waiting,
    Refused,
}

/// The seat dispatcher.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    seats: u64,
    /// Minimum time that a request keeps its seats, even if idle.
    min_hold: Duration,
    levels: BTreeMap<Arc<str>, PriorityLevel>,
    waiting: BTreeMap<RequestId, (Arc<str>, QueuePosition)>,
    seated: BTreeMap<RequestId, ExecutingRequest>,
    take_dispatched: Vec<RequestId>,
}

#[derive(Debug)]
struct ExecutingRequest {
    level: Arc<str>,
    place: QueuePosition,
    since: Duration,
    /// Whether a thread is running the request.
    is_working: bool,
}

impl Dispatcher {
    pub(crate) fn new(seats: u64, min_hold: Duration) -> Self {
        let (levels, waiting, seated) = Default::default();
        Self { seats, min_hold, levels, waiting, seated, take_dispatched: Vec::new() }
    }

    /// Redistributes seats for a new policy. Requests of a deleted level continue without seats.
    pub(crate) fn reconfigure(&mut self, policy: &Policy, now: Duration) {
        self.divide(&policy.levels, now);
    }

    fn divide(&mut self, levels: &BTreeMap<Arc<str>, LevelConfig>, now: Duration) {
        self.levels.retain(|name, _| levels.contains_key(name));
        self.seated.retain(|_, sitting| levels.contains_key(&sitting.level));
        self.waiting.retain(|ticket, (level, _)| {
            let stays = levels.contains_key(level);
            self.take_dispatched.extend((!stays).then_some(*ticket));
            stays
        });
        let shares = levels.values().map(|terms| terms.shares).sum::<u64>().max(1);
        for (name, terms) in levels {
            let level = self.levels.entry(Arc::clone(name)).or_default();
            level.terms = *terms;
            level.nominal = self.seats.saturating_mul(terms.shares).div_ceil(shares).max(1);
        }
        self.dispatch(now);
    }

    /// Requests seats for a new or resuming request.
    pub(crate) fn enter(
        &mut self,
        claim: &SeatRequest,
        is_new: bool,
        now: Duration,
    ) -> DispatchResult {
        let Some(level) = self.levels.get_mut(&claim.level) else { return DispatchResult::Seated };
        let place = level.push(claim.ticket, claim.flow, claim.width);
        self.waiting.insert(claim.ticket, (Arc::clone(&claim.level), place));
        self.dispatch(now);
        if !self.waiting.contains_key(&claim.ticket) {
            return DispatchResult::Seated;
        }
        if is_new && self.levels.get(&claim.level).is_some_and(|it| it.is_overfull(place)) {
            self.leave(claim.ticket, now);
            return DispatchResult::Refused;
        }
        DispatchResult::Waiting
    }

    /// Releases a request's seats or removes it from its queue.
    pub(crate) fn leave(&mut self, ticket: RequestId, now: Duration) {
        self.release(ticket, now);
        if let Some((level, place)) = self.waiting.remove(&ticket)
            && let Some(level) = self.levels.get_mut(&level)
        {
            level.withdraw(place);
        }
        self.dispatch(now);
    }

    /// Records whether a thread is running the request.
    pub(crate) fn work(&mut self, ticket: RequestId, is_working: bool) {
        if let Some(sitting) = self.seated.get_mut(&ticket) {
            sitting.is_working = is_working;
        }
    }

    pub(crate) fn is_seated(&self, ticket: RequestId) -> bool {
        self.seated.contains_key(&ticket)
    }

    /// Returns the number of queued requests.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns each level's nominal seats, used seats and queued requests.
    pub(crate) fn levels(&self) -> Vec<(Arc<str>, [u64; 3])> {
        let numbers = |level: &PriorityLevel| [level.nominal, level.used, level.waiting as u64];
        self.levels.iter().map(|(name, level)| (Arc::clone(name), numbers(level))).collect()
    }

    /// Drains the requests that were seated since the last call.
    pub(crate) fn take_dispatched(&mut self) -> impl Iterator<Item = RequestId> {
        self.take_dispatched.drain(..)
    }

    /// Dispatches all requests that fit. While any are queued, call this whenever a minimum hold time may have elapsed.
    pub(crate) fn dispatch(&mut self, now: Duration) {
        self.fill(now);
        if self.waiting.is_empty() {
            return;
        }
        let is_idle =
            |it: &ExecutingRequest| !it.is_working && now.saturating_sub(it.since) >= self.min_hold;
        let idle: Vec<RequestId> =
            self.seated.iter().filter(|(_, it)| is_idle(it)).map(|(ticket, _)| *ticket).collect();
        if !idle.is_empty() {
            idle.into_iter().for_each(|ticket| self.release(ticket, now));
            self.fill(now);
        }
    }

    fn fill(&mut self, now: Duration) {
        while let Some((level, place)) = self.next().and_then(|it| self.waiting.remove(&it)) {
            if let Some(level) = self.levels.get_mut(&level) {
                level.seat(place);
            }
            self.seated.insert(
                place.ticket,
                ExecutingRequest { level, place, since: now, is_working: false },
            );
            self.take_dispatched.push(place.ticket);
        }
    }

    /// Picks the next request from the least utilized level that has capacity for it.
    fn next(&self) -> Option<RequestId> {
        if self.waiting.is_empty() {
            return None;
        }
        let lent: u64 = self.levels.values().map(PriorityLevel::lends).sum();
        let borrowed: u64 = self.levels.values().map(PriorityLevel::borrowed).sum();
        let turns = self.levels.values().filter(|level| level.waiting > 0).filter_map(|level| {
            let offered = lent.saturating_sub(borrowed.saturating_sub(level.borrowed()));
            let load = level.used.saturating_mul(1000).checked_div(level.nominal)?;
            Some((load, level.next(level.capacity(offered))?.ticket))
        });
        turns.min().map(|(_, ticket)| ticket)
    }

    fn release(&mut self, ticket: RequestId, now: Duration) {
        let Some(ExecutingRequest { level, place, since, .. }) = self.seated.remove(&ticket) else {
            return;
        };
        if let Some(level) = self.levels.get_mut(&level) {
            level.release(place, now.saturating_sub(since).as_micros() as u64);
        }
    }
}
