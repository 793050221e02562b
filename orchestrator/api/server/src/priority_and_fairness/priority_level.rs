//! Fair queueing within one API Priority and Fairness level.
//!
//! Shuffle sharding assigns each flow a small subset of the queues (its *hand*), and a request joins the shortest of
//! them. A flow can fill only its own queues, and two flows rarely share all of theirs. Each queue tracks how much
//! service it has received, as seats multiplied by time, and the queue with the least is served next. An empty queue
//! restarts at the current virtual time, so it cannot save up credit (start-time fair queueing; Goyal, Vin and Cheng,
//! 1996).

use std::collections::BTreeMap;

use super::dispatcher::RequestId;

/// Assumed duration of a request until the real one is known. It only needs to distinguish requests with few seats from
/// those with many.
const GUESS_MICROS: u64 = 1000;

/// A level's configuration. A level of type Reject has one zero-length queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LevelConfig {
    pub(super) shares: u64,
    pub(super) lendable_percent: u64,
    /// The level's borrowing limit, as a percentage of its nominal seats. `None` means no limit.
    pub(super) borrowing_percent: Option<u64>,
    pub(super) queues: u64,
    pub(super) hand_size: u64,
    pub(super) queue_length_limit: u64,
}

#[derive(Debug, Default)]
pub(super) struct PriorityLevel {
    pub(super) config: LevelConfig,
    /// Nominal seats. At least one, so that admitted requests can finish.
    pub(super) nominal: u64,
    /// Seats in use by all requests. The next field counts only requests that use several seats.
    pub(super) used: u64,
    pub(super) used_by_wide: u64,
    pub(super) waiting: usize,
    /// The queues that have requests, or whose accumulated service is ahead of the virtual time.
    queues: BTreeMap<u64, Queue>,
    /// Virtual time for fair queuing: the accumulated service of the queue from which the last request was dispatched.
    clock: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// Queued requests and the seats that each needs. A request that resumes keeps its place ahead of later arrivals.
    waiting: BTreeMap<RequestId, u64>,
    seated: usize,
    served: u64,
}

/// A request's queue and seat count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueuePosition {
    pub(super) request_id: RequestId,
    pub(super) queue: u64,
    pub(super) width: u64,
}

impl PriorityLevel {
    /// Returns the number of seats that the level can lend now.
    pub(super) fn lendable_seats(&self) -> u64 {
        let lendable = percent(self.nominal, self.config.lendable_percent);
        if self.waiting > 0 { 0 } else { lendable.min(self.nominal.saturating_sub(self.used)) }
    }

    pub(super) fn borrowed(&self) -> u64 {
        self.used.saturating_sub(self.nominal)
    }

    /// Returns the seat limit when other levels offer `offered` seats.
    pub(super) fn capacity(&self, offered: u64) -> u64 {
        let borrowing_limit =
            self.config.borrowing_percent.map_or(offered, |limit| percent(self.nominal, limit));
        self.nominal.saturating_add(borrowing_limit.min(offered))
    }

    /// Adds a request to its flow's shortest queue. A request gets at most just over half of the level's seats, so that
    /// two of the widest requests never run together and one always leaves seats free.
    pub(super) fn push(&mut self, request_id: RequestId, flow: u64, width: u64) -> QueuePosition {
        let hand = deal_hand(flow, self.config.queues, self.config.hand_size);
        let index =
            hand.into_iter().min_by_key(|index| self.measure_load(*index)).unwrap_or_default();
        let width = width.clamp(1, (self.nominal / 2).saturating_add(1));
        let queue = self.queues.entry(index).or_default();
        if queue.waiting.is_empty() {
            queue.served = queue.served.max(self.clock);
        }
        queue.waiting.insert(request_id, width);
        self.waiting += 1;
        QueuePosition { request_id, queue: index, width }
    }

    /// Returns a queue's length and, to break ties, the service that it has received.
    fn measure_load(&self, index: u64) -> (usize, u64) {
        match self.queues.get(&index) {
            Some(queue) => (queue.waiting.len(), queue.served.max(self.clock)),
            None => (0, self.clock),
        }
    }

    /// Returns true if the request's queue exceeds its length limit.
    pub(super) fn is_overfull(&self, position: QueuePosition) -> bool {
        let queue = self.queues.get(&position.queue);
        queue.is_some_and(|queue| queue.waiting.len() as u64 > self.config.queue_length_limit)
    }

    /// Returns the next request to dispatch, if it fits in `capacity` seats. A request's width is the number of seats
    /// that it needs, and a wide request needs more than one. Together, wide requests are limited to the level's
    /// nominal seats.
    pub(super) fn next(&self, capacity: u64) -> Option<QueuePosition> {
        let first = self.find_earliest(|_| true)?;
        // Wide requests occupy a thread, and borrowed seats add no threads. An idle level always admits one, even if it
        // has since shrunk.
        let wide_seats = self.used_by_wide.saturating_add(first.width);
        let is_too_wide = first.width > 1 && wide_seats > self.nominal;
        if self.used == 0 || (self.used.saturating_add(first.width) <= capacity && !is_too_wide) {
            return Some(first);
        }
        // Narrow requests may overtake the wide one if it will still fit once the earlier wide requests finish.
        let narrow_seats = self.used.saturating_sub(self.used_by_wide);
        let has_capacity =
            self.used < capacity && narrow_seats.saturating_add(first.width) < capacity;
        if has_capacity { self.find_earliest(|width| width == 1) } else { None }
    }

    /// Returns the queue head with the earliest virtual finish time.
    fn find_earliest(&self, accepts_width: impl Fn(u64) -> bool) -> Option<QueuePosition> {
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let (&request_id, &width) = queue.waiting.first_key_value()?;
            let position = QueuePosition { request_id, queue: *index, width };
            accepts_width(width).then_some((
                queue.served.saturating_add(width.saturating_mul(GUESS_MICROS)),
                position,
            ))
        });
        heads
            .min_by_key(|(finish_time, position)| (*finish_time, position.request_id))
            .map(|(_, position)| position)
    }

    /// Removes a request from its queue and gives it its seats.
    pub(super) fn seat(&mut self, position: QueuePosition) {
        let Some(queue) = self.queues.get_mut(&position.queue) else { return };
        queue.waiting.remove(&position.request_id);
        queue.seated += 1;
        self.clock = self.clock.max(queue.served);
        queue.served = queue.served.saturating_add(position.width.saturating_mul(GUESS_MICROS));
        self.waiting -= 1;
        self.used = self.used.saturating_add(position.width);
        self.used_by_wide =
            self.used_by_wide.saturating_add(if position.width > 1 { position.width } else { 0 });
    }

    /// Removes a queued request.
    pub(super) fn withdraw(&mut self, position: QueuePosition) {
        let Some(queue) = self.queues.get_mut(&position.queue) else { return };
        queue.waiting.remove(&position.request_id);
        self.waiting -= 1;
        self.drop_idle_queues();
    }

    /// Releases seats that were held for `held_micros`.
    pub(super) fn release(&mut self, position: QueuePosition, held_micros: u64) {
        let Some(queue) = self.queues.get_mut(&position.queue) else { return };
        queue.seated -= 1;
        queue.served = queue
            .served
            .saturating_add(position.width.saturating_mul(held_micros))
            .saturating_sub(position.width.saturating_mul(GUESS_MICROS));
        self.used = self.used.saturating_sub(position.width);
        self.used_by_wide =
            self.used_by_wide.saturating_sub(if position.width > 1 { position.width } else { 0 });
        self.drop_idle_queues();
    }

    /// Drops idle queues. Past service is irrelevant when no request is waiting.
    fn drop_idle_queues(&mut self) {
        let is_ahead = |queue: &Queue| self.waiting > 0 && queue.served > self.clock;
        self.queues
            .retain(|_, queue| queue.seated > 0 || !queue.waiting.is_empty() || is_ahead(queue));
    }

    #[cfg(test)]
    pub(super) fn queues_in_memory(&self) -> usize {
        self.queues.len()
    }
}

fn percent(seats: u64, percent: u64) -> u64 {
    seats.saturating_mul(percent).saturating_add(50) / 100
}

/// Shuffle sharding, as in Kubernetes: uses the hash `flow` to select `hand` distinct queue indices below `queues`,
/// like cards from a deck. Returns them in ascending order.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "`remaining` is at least 1, and a card is below `queues`"
)]
pub(super) fn deal_hand(mut flow: u64, queues: u64, hand: u64) -> Vec<u64> {
    let mut dealt = Vec::new();
    for remaining in (1..=queues).rev().take(hand as usize) {
        let mut card = flow % remaining;
        let mut position = 0;
        flow /= remaining;
        // The card indexes the queues that have not been dealt yet.
        while dealt.get(position).is_some_and(|taken| *taken <= card) {
            card += 1;
            position += 1;
        }
        dealt.insert(position, card);
    }
    dealt
}
