//! API Priority and Fairness dispatcher, which allocates one API server's seats (units of concurrency) to requests.
//!
//! ```text
//!   enter ──► waiting ── dispatched ──► seated ── leave
//!     │ ▲                                 │ seated too long, idle, and others are waiting
//!     │ └──────── on resuming ◄──── without seats
//!     └─► rejected: new request, and its queue is full
//! ```
//!
//! Each priority level has nominal seats in proportion to its shares. Other levels borrow its unused lendable seats
//! immediately (Kubernetes rebalances every ten seconds).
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

/// The ID of a request. IDs increase in order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId(pub(crate) u64);

/// A request for API Priority and Fairness seats (units of concurrency).
#[derive(Debug, Clone)]
pub(crate) struct SeatRequest {
    pub(crate) request_id: RequestId,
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
    /// The request is queued until [`Dispatcher::take_dispatched`] returns it.
    Waiting,
    Refused,
}

/// The current load of one priority level.
pub(crate) struct LevelStats {
    pub(crate) name: Arc<str>,
    pub(crate) nominal_seats: u64,
    pub(crate) used_seats: u64,
    pub(crate) queued_requests: u64,
}

/// Assigns API Priority and Fairness seats (units of concurrency) to requests.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    seats: u64,
    /// Minimum time that a request keeps its seats, even if idle.
    min_hold: Duration,
    levels: BTreeMap<Arc<str>, PriorityLevel>,
    waiting: BTreeMap<RequestId, (Arc<str>, QueuePosition)>,
    seated: BTreeMap<RequestId, ExecutingRequest>,
    dispatched: Vec<RequestId>,
}

#[derive(Debug)]
struct ExecutingRequest {
    level: Arc<str>,
    position: QueuePosition,
    since: Duration,
    /// Whether a thread is running the request.
    is_working: bool,
}

impl Dispatcher {
    pub(crate) fn new(seats: u64, min_hold: Duration) -> Self {
        Self {
            seats,
            min_hold,
            levels: BTreeMap::new(),
            waiting: BTreeMap::new(),
            seated: BTreeMap::new(),
            dispatched: Vec::new(),
        }
    }

    /// Redistributes seats for a new policy. Requests of a deleted level continue without seats.
    pub(crate) fn reconfigure(&mut self, policy: &Policy, now: Duration) {
        self.divide(&policy.levels, now);
    }

    /// Divides the seats between the levels by their shares, and releases the requests of all other levels.
    fn divide(&mut self, levels: &BTreeMap<Arc<str>, LevelConfig>, now: Duration) {
        self.levels.retain(|name, _| levels.contains_key(name));
        self.seated.retain(|_, request| levels.contains_key(&request.level));
        self.waiting.retain(|request_id, (level, _)| {
            let stays = levels.contains_key(level);
            if !stays {
                self.dispatched.push(*request_id);
            }
            stays
        });
        let shares = levels.values().map(|config| config.shares).sum::<u64>().max(1);
        for (name, config) in levels {
            let level = self.levels.entry(Arc::clone(name)).or_default();
            level.config = *config;
            level.nominal = self.seats.saturating_mul(config.shares).div_ceil(shares).max(1);
        }
        self.dispatch(now);
    }

    /// Queues a request for seats and dispatches what fits. Only a new request, not a resuming one, is refused if its
    /// queue is overfull. A request whose priority level no longer exists runs at once.
    pub(crate) fn enter(
        &mut self,
        claim: &SeatRequest,
        is_new: bool,
        now: Duration,
    ) -> DispatchResult {
        let Some(level) = self.levels.get_mut(&claim.level) else { return DispatchResult::Seated };
        let position = level.push(claim.request_id, claim.flow, claim.width);
        self.waiting.insert(claim.request_id, (Arc::clone(&claim.level), position));
        self.dispatch(now);
        if !self.waiting.contains_key(&claim.request_id) {
            return DispatchResult::Seated;
        }
        if is_new && self.levels.get(&claim.level).is_some_and(|level| level.is_overfull(position))
        {
            self.leave(claim.request_id, now);
            return DispatchResult::Refused;
        }
        DispatchResult::Waiting
    }

    /// Releases a request's seats or removes it from its queue.
    pub(crate) fn leave(&mut self, request_id: RequestId, now: Duration) {
        self.release(request_id, now);
        if let Some((level, position)) = self.waiting.remove(&request_id)
            && let Some(level) = self.levels.get_mut(&level)
        {
            level.withdraw(position);
        }
        self.dispatch(now);
    }

    /// Records whether a thread is running the request.
    pub(crate) fn set_working(&mut self, request_id: RequestId, is_working: bool) {
        if let Some(request) = self.seated.get_mut(&request_id) {
            request.is_working = is_working;
        }
    }

    pub(crate) fn is_seated(&self, request_id: RequestId) -> bool {
        self.seated.contains_key(&request_id)
    }

    /// Returns the number of queued requests.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn levels(&self) -> Vec<LevelStats> {
        let stats = self.levels.iter().map(|(name, level)| LevelStats {
            name: Arc::clone(name),
            nominal_seats: level.nominal,
            used_seats: level.used,
            queued_requests: level.waiting as u64,
        });
        stats.collect()
    }

    /// Removes and returns the requests that were given seats since the last call.
    pub(crate) fn take_dispatched(&mut self) -> impl Iterator<Item = RequestId> {
        self.dispatched.drain(..)
    }

    /// Gives seats to all queued requests that fit. If some remain queued, takes the seats of suspended requests that
    /// have held them for `min_hold`, and tries again. While requests are queued, call this whenever a running request
    /// may have passed that time.
    pub(crate) fn dispatch(&mut self, now: Duration) {
        self.fill(now);
        if self.waiting.is_empty() {
            return;
        }
        let is_idle = |request: &ExecutingRequest| {
            !request.is_working && now.saturating_sub(request.since) >= self.min_hold
        };
        let idle: Vec<RequestId> = self
            .seated
            .iter()
            .filter(|(_, request)| is_idle(request))
            .map(|(request_id, _)| *request_id)
            .collect();
        if !idle.is_empty() {
            idle.into_iter().for_each(|request_id| self.release(request_id, now));
            self.fill(now);
        }
    }

    /// Seats queued requests until no other fits.
    fn fill(&mut self, now: Duration) {
        while let Some((level, position)) =
            self.next().and_then(|request_id| self.waiting.remove(&request_id))
        {
            if let Some(level) = self.levels.get_mut(&level) {
                level.seat(position);
            }
            self.seated.insert(
                position.request_id,
                ExecutingRequest { level, position, since: now, is_working: false },
            );
            self.dispatched.push(position.request_id);
        }
    }

    /// Picks the next request from the least utilized level that has capacity for it.
    fn next(&self) -> Option<RequestId> {
        if self.waiting.is_empty() {
            return None;
        }
        let lent: u64 = self.levels.values().map(PriorityLevel::lendable_seats).sum();
        let borrowed: u64 = self.levels.values().map(PriorityLevel::borrowed).sum();
        let candidates =
            self.levels.values().filter(|level| level.waiting > 0).filter_map(|level| {
                let offered = lent.saturating_sub(borrowed.saturating_sub(level.borrowed()));
                let load = level.used.saturating_mul(1000).checked_div(level.nominal)?;
                Some((load, level.next(level.capacity(offered))?.request_id))
            });
        candidates.min().map(|(_, request_id)| request_id)
    }

    fn release(&mut self, request_id: RequestId, now: Duration) {
        let Some(ExecutingRequest { level, position, since, .. }) = self.seated.remove(&request_id)
        else {
            return;
        };
        if let Some(level) = self.levels.get_mut(&level) {
            level.release(position, now.saturating_sub(since).as_micros() as u64);
        }
    }
}
