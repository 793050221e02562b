//! The seats of one server, and who has them.
//!
//! ```text
//!   enter ──► waiting ── called ──► seated ── leave
//!     │ ▲                             │ has had them for long, does nothing with them, and somebody waits
//!     │ └──── when it goes on ◄── without seats
//!     └─► refused: it is new, and its queue is full
//! ```
//!
//! Each level has seats of its own, by its shares. What it does not use of the part that it may lend, others borrow at once (Kubernetes
//! divides anew every ten seconds).
//!
//! # Invariants
//!
//! - A level never waits for its own seats: those that it has lent are counted twice until they come back.
//! - Nobody waits who could be seated.
//! - Who was let in once is never refused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::flow_schemas::Policy;
use super::priority_level::{LevelConfig, PriorityLevel, QueuePosition};

#[cfg(test)]
mod tests;

/// Names a request; those that came earlier have smaller ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RequestId(pub(crate) u64);

/// What a request asks for.
#[derive(Debug, Clone)]
pub(crate) struct SeatRequest {
    pub(crate) ticket: RequestId,
    pub(crate) level: Arc<str>,
    /// A hash of its flow.
    pub(crate) flow: u64,
    /// How many seats its work is worth.
    pub(crate) width: u64,
}

/// What becomes of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DispatchResult {
    Seated,
    /// Until it is among [`Dispatcher::called`].
    Waiting,
    Refused,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    seats: u64,
    /// For so long a request keeps its seats whatever it does.
    patience: Duration,
    levels: BTreeMap<Arc<str>, PriorityLevel>,
    waiting: BTreeMap<RequestId, (Arc<str>, QueuePosition)>,
    seated: BTreeMap<RequestId, ExecutingRequest>,
    called: Vec<RequestId>,
}

#[derive(Debug)]
struct ExecutingRequest {
    level: Arc<str>,
    place: QueuePosition,
    since: Duration,
    /// A thread is busy with it.
    is_working: bool,
}

impl Dispatcher {
    pub(crate) fn new(seats: u64, patience: Duration) -> Self {
        let (levels, waiting, seated) = Default::default();
        Self { seats, patience, levels, waiting, seated, called: Vec::new() }
    }

    /// Divides the seats anew. Requests of a level that is gone go on without any.
    pub(crate) fn follow(&mut self, policy: &Policy, now: Duration) {
        self.divide(&policy.levels, now);
    }

    fn divide(&mut self, levels: &BTreeMap<Arc<str>, LevelConfig>, now: Duration) {
        self.levels.retain(|name, _| levels.contains_key(name));
        self.seated.retain(|_, sitting| levels.contains_key(&sitting.level));
        self.waiting.retain(|ticket, (level, _)| {
            let stays = levels.contains_key(level);
            self.called.extend((!stays).then_some(*ticket));
            stays
        });
        let shares = levels.values().map(|terms| terms.shares).sum::<u64>().max(1);
        for (name, terms) in levels {
            let level = self.levels.entry(Arc::clone(name)).or_default();
            level.terms = *terms;
            level.nominal = self.seats.saturating_mul(terms.shares).div_ceil(shares).max(1);
        }
        self.call(now);
    }

    /// A request asks for seats: for the first time, or to go on.
    pub(crate) fn enter(
        &mut self,
        claim: &SeatRequest,
        is_new: bool,
        now: Duration,
    ) -> DispatchResult {
        let Some(level) = self.levels.get_mut(&claim.level) else { return DispatchResult::Seated };
        let place = level.push(claim.ticket, claim.flow, claim.width);
        self.waiting.insert(claim.ticket, (Arc::clone(&claim.level), place));
        self.call(now);
        if !self.waiting.contains_key(&claim.ticket) {
            return DispatchResult::Seated;
        }
        if is_new && self.levels.get(&claim.level).is_some_and(|it| it.is_overfull(place)) {
            self.leave(claim.ticket, now);
            return DispatchResult::Refused;
        }
        DispatchResult::Waiting
    }

    /// A request gives back its seats, or waits no longer.
    pub(crate) fn leave(&mut self, ticket: RequestId, now: Duration) {
        self.release(ticket, now);
        if let Some((level, place)) = self.waiting.remove(&ticket)
            && let Some(level) = self.levels.get_mut(&level)
        {
            level.withdraw(place);
        }
        self.call(now);
    }

    /// Says whether a thread is busy with a request.
    pub(crate) fn work(&mut self, ticket: RequestId, is_working: bool) {
        if let Some(sitting) = self.seated.get_mut(&ticket) {
            sitting.is_working = is_working;
        }
    }

    pub(crate) fn is_seated(&self, ticket: RequestId) -> bool {
        self.seated.contains_key(&ticket)
    }

    /// How many requests wait.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Of each level: the seats that are its own, those that it uses, and how many wait.
    pub(crate) fn levels(&self) -> Vec<(Arc<str>, [u64; 3])> {
        let numbers = |level: &PriorityLevel| [level.nominal, level.used, level.waiting as u64];
        self.levels.iter().map(|(name, level)| (Arc::clone(name), numbers(level))).collect()
    }

    /// Those who have got their seats since this was asked last.
    pub(crate) fn called(&mut self) -> impl Iterator<Item = RequestId> {
        self.called.drain(..)
    }

    /// Seats whoever can be. While anybody waits, this is to be done whenever the patience may have run out.
    pub(crate) fn call(&mut self, now: Duration) {
        self.fill(now);
        if self.waiting.is_empty() {
            return;
        }
        let is_idle =
            |it: &ExecutingRequest| !it.is_working && now.saturating_sub(it.since) >= self.patience;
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
            self.called.push(place.ticket);
        }
    }

    /// Of the levels that have room for their next, the one that uses the least for its size goes first.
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
