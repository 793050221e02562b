//! Fair queueing within one API Priority and Fairness level.
//!
//! Shuffle sharding assigns each flow a small subset of the queues (its *hand*), and a request joins the shortest of them. A flow can fill
//! only its own queues, and two flows rarely share all of theirs. Each queue tracks how much service it has received, as seats multiplied
//! by time, and the queue with the least is served next. An empty queue restarts at the current virtual time, so it cannot save up credit
//! (start-time fair queueing; Goyal, Vin and Cheng, 1996).

use std::collections::BTreeMap;

use super::dispatcher::RequestId;

/// Estimated request duration until the real one is known. It only needs to distinguish narrow from wide requests.
const GUESS_MICROS: u64 = 1000;

/// A level's configuration. A level of type Reject has one zero-length queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LevelConfig {
    pub(super) shares: u64,
    pub(super) lendable_percent: u64,
    /// `None` means no borrowing limit.
    pub(super) borrowing_percent: Option<u64>,
    pub(super) queues: u64,
    pub(super) hand: u64,
    pub(super) length: u64,
}

#[derive(Debug, Default)]
pub(super) struct PriorityLevel {
    pub(super) terms: LevelConfig,
    /// Nominal seats. At least one, so that admitted requests can finish.
    pub(super) nominal: u64,
    /// Seats used by all requests, and by multi-seat requests.
    pub(super) used: u64,
    pub(super) used_widely: u64,
    pub(super) waiting: usize,
    /// Queues that are active or ahead of the virtual time.
    queues: BTreeMap<u64, Queue>,
    /// Virtual time: the service count of the last dispatched queue.
    clock: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// Queued requests and their widths. A resuming request precedes later arrivals.
    waiting: BTreeMap<RequestId, u64>,
    seated: usize,
    served: u64,
}

/// A request's queue and seat count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueuePosition {
    pub(super) ticket: RequestId,
    pub(super) queue: u64,
    pub(super) width: u64,
}

impl PriorityLevel {
    /// Returns the number of seats that the level can lend now.
    pub(super) fn lends(&self) -> u64 {
        let lendable = percent(self.nominal, self.terms.lendable_percent);
        if self.waiting > 0 { 0 } else { lendable.min(self.nominal.saturating_sub(self.used)) }
    }

    pub(super) fn borrowed(&self) -> u64 {
        self.used.saturating_sub(self.nominal)
    }

    /// Returns the seat limit when other levels offer `offered` seats.
    pub(super) fn capacity(&self, offered: u64) -> u64 {
        let most = self.terms.borrowing_percent.map_or(offered, |it| percent(self.nominal, it));
        self.nominal.saturating_add(most.min(offered))
    }

    /// Adds a request to its flow's shortest queue. Width is capped at just over half the level, so two maximal requests never run together
    /// and one leaves seats free.
    pub(super) fn push(&mut self, ticket: RequestId, flow: u64, width: u64) -> QueuePosition {
        let load = |index: &u64| {
            let load = |it: &Queue| (it.waiting.len(), it.served.max(self.clock));
            self.queues.get(index).map_or((0, self.clock), load)
        };
        let hand = deal(flow, self.terms.queues, self.terms.hand);
        let index = hand.into_iter().min_by_key(load).unwrap_or_default();
        let width = width.clamp(1, (self.nominal / 2).saturating_add(1));
        let queue = self.queues.entry(index).or_default();
        if queue.waiting.is_empty() {
            queue.served = queue.served.max(self.clock);
        }
        queue.waiting.insert(ticket, width);
        self.waiting += 1;
        QueuePosition { ticket, queue: index, width }
    }

    /// Returns true if the request's queue exceeds its length limit.
    pub(super) fn is_overfull(&self, place: QueuePosition) -> bool {
        let queue = self.queues.get(&place.queue);
        queue.is_some_and(|queue| queue.waiting.len() as u64 > self.terms.length)
    }

    /// Returns the next request to dispatch, if it fits.
    pub(super) fn next(&self, capacity: u64) -> Option<QueuePosition> {
        let first = self.first(|_| true)?;
        // Wide requests occupy a thread, and borrowed seats add no threads. An idle level always admits one, even if it has since shrunk.
        let widely = self.used_widely.saturating_add(first.width);
        let is_too_wide = first.width > 1 && widely > self.nominal;
        if self.used == 0 || (self.used.saturating_add(first.width) <= capacity && !is_too_wide) {
            return Some(first);
        }
        // Narrow requests may overtake the wide one if it will still fit once the earlier wide requests finish.
        let narrowly = self.used.saturating_sub(self.used_widely);
        let has_capacity = self.used < capacity && narrowly.saturating_add(first.width) < capacity;
        self.first(|width| width == 1).filter(|_| has_capacity)
    }

    /// Returns the queue head with the earliest virtual finish time.
    fn first(&self, wanted: impl Fn(u64) -> bool) -> Option<QueuePosition> {
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let (&ticket, &width) = queue.waiting.first_key_value()?;
            let place = QueuePosition { ticket, queue: *index, width };
            wanted(width)
                .then_some((queue.served.saturating_add(width.saturating_mul(GUESS_MICROS)), place))
        });
        heads.min_by_key(|(end, place)| (*end, place.ticket)).map(|(_, place)| place)
    }

    /// Seats a queued request.
    pub(super) fn seat(&mut self, place: QueuePosition) {
        let Some(queue) = self.queues.get_mut(&place.queue) else { return };
        queue.waiting.remove(&place.ticket);
        queue.seated += 1;
        self.clock = self.clock.max(queue.served);
        queue.served = queue.served.saturating_add(place.width.saturating_mul(GUESS_MICROS));
        self.waiting -= 1;
        self.used = self.used.saturating_add(place.width);
        self.used_widely =
            self.used_widely.saturating_add(if place.width > 1 { place.width } else { 0 });
    }

    /// Removes a queued request.
    pub(super) fn withdraw(&mut self, place: QueuePosition) {
        let Some(queue) = self.queues.get_mut(&place.queue) else { return };
        queue.waiting.remove(&place.ticket);
        self.waiting -= 1;
        self.forget();
    }

    /// Releases seats that were held for `held_micros`.
    pub(super) fn release(&mut self, place: QueuePosition, held_micros: u64) {
        let Some(queue) = self.queues.get_mut(&place.queue) else { return };
        queue.seated -= 1;
        queue.served = queue
            .served
            .saturating_add(place.width.saturating_mul(held_micros))
            .saturating_sub(place.width.saturating_mul(GUESS_MICROS));
        self.used = self.used.saturating_sub(place.width);
        self.used_widely =
            self.used_widely.saturating_sub(if place.width > 1 { place.width } else { 0 });
        self.forget();
    }

    /// Drops idle queues. Past service is irrelevant when no request is waiting.
    fn forget(&mut self) {
        let is_ahead = |queue: &Queue| self.waiting > 0 && queue.served > self.clock;
        self.queues.retain(|_, it| it.seated > 0 || !it.waiting.is_empty() || is_ahead(it));
    }

    #[cfg(test)]
    pub(super) fn queues_in_memory(&self) -> usize {
        self.queues.len()
    }
}

fn percent(seats: u64, percent: u64) -> u64 {
    seats.saturating_mul(percent).saturating_add(50) / 100
}

/// Returns a flow's `hand` distinct queue indices, sorted.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "`left` is at least 1, and a card is below `queues`"
)]
pub(super) fn deal(mut flow: u64, queues: u64, hand: u64) -> Vec<u64> {
    let mut dealt = Vec::new();
    for left in (1..=queues).rev().take(hand as usize) {
        let (mut card, mut place) = (flow % left, 0);
        flow /= left;
        // The card indexes the queues that have not been dealt yet.
        while dealt.get(place).is_some_and(|taken| *taken <= card) {
            card += 1;
            place += 1;
        }
        dealt.insert(place, card);
    }
    dealt
}
