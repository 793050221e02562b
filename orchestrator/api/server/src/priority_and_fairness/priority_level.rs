//! One priority level: its queues, and whose turn it is among them.
//!
//! A flow is dealt a hand of the queues and stands in the shortest, so one flow fills only its own, and two seldom have all in common
//! (shuffle sharding). Each queue counts what it was served, in seats times time, and the one that has had the least is next. A queue that
//! was empty begins where the others are, so nothing can be saved up (start-time fair queueing; Goyal, Vin and Cheng, 1996).

use std::collections::BTreeMap;

use super::dispatcher::RequestId;

/// What a request is taken to last until it is known. It only has to tell narrow ones from wide ones.
const GUESS_MICROS: u64 = 1000;

/// What an administrator has said of a level. One that rejects has one queue of no length.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LevelConfig {
    pub(super) shares: u64,
    pub(super) lendable_percent: u64,
    /// `None`: whatever others lend.
    pub(super) borrowing_percent: Option<u64>,
    pub(super) queues: u64,
    pub(super) hand: u64,
    pub(super) length: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct PriorityLevel {
    pub(super) terms: LevelConfig,
    /// The seats that are its own; at least one, so that what has begun comes to an end.
    pub(super) nominal: u64,
    /// Taken by its requests, and by those of them that take more than one.
    pub(super) used: u64,
    pub(super) used_widely: u64,
    pub(super) waiting: usize,
    /// Those that are in use, or have had more than the others.
    queues: BTreeMap<u64, Queue>,
    /// What the queue had been served that was called last.
    clock: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// With their widths. A request that comes back stands before those that came after it.
    waiting: BTreeMap<RequestId, u64>,
    seated: usize,
    served: u64,
}

/// Where a request stands, and how many seats it takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct QueuePosition {
    pub(super) ticket: RequestId,
    pub(super) queue: u64,
    pub(super) width: u64,
}

impl PriorityLevel {
    /// What it can spare now.
    pub(super) fn lends(&self) -> u64 {
        let lendable = percent(self.nominal, self.terms.lendable_percent);
        if self.waiting > 0 { 0 } else { lendable.min(self.nominal.saturating_sub(self.used)) }
    }

    pub(super) fn borrowed(&self) -> u64 {
        self.used.saturating_sub(self.nominal)
    }

    /// How many seats it may have while others have so many for it.
    pub(super) fn capacity(&self, offered: u64) -> u64 {
        let most = self.terms.borrowing_percent.map_or(offered, |it| percent(self.nominal, it));
        self.nominal.saturating_add(most.min(offered))
    }

    /// Puts a request into the shortest queue of its flow. The widest takes just over half of the level: two of them never run at
    /// once, and there is room beside one.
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

    /// Whether more wait where this one does than may.
    pub(super) fn is_overfull(&self, place: QueuePosition) -> bool {
        let queue = self.queues.get(&place.queue);
        queue.is_some_and(|queue| queue.waiting.len() as u64 > self.terms.length)
    }

    /// Whose turn it is, if there is room for it.
    pub(super) fn next(&self, capacity: u64) -> Option<QueuePosition> {
        let first = self.first(|_| true)?;
        // Wide ones keep a thread busy, and more seats make no more threads. One is let in whatever its level has become since it came.
        let widely = self.used_widely.saturating_add(first.width);
        let is_too_wide = first.width > 1 && widely > self.nominal;
        if self.used == 0 || (self.used.saturating_add(first.width) <= capacity && !is_too_wide) {
            return Some(first);
        }
        // Narrow ones go past it, as long as it will have room when the wide ones before it have left.
        let narrowly = self.used.saturating_sub(self.used_widely);
        let has_room = self.used < capacity && narrowly.saturating_add(first.width) < capacity;
        self.first(|width| width == 1).filter(|_| has_room)
    }

    /// Of the first of each queue, the one that would be done first.
    fn first(&self, wanted: impl Fn(u64) -> bool) -> Option<QueuePosition> {
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let (&ticket, &width) = queue.waiting.first_key_value()?;
            let place = QueuePosition { ticket, queue: *index, width };
            wanted(width)
                .then_some((queue.served.saturating_add(width.saturating_mul(GUESS_MICROS)), place))
        });
        heads.min_by_key(|(end, place)| (*end, place.ticket)).map(|(_, place)| place)
    }

    /// One that waited takes its seats.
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

    /// One that waited goes away.
    pub(super) fn withdraw(&mut self, place: QueuePosition) {
        let Some(queue) = self.queues.get_mut(&place.queue) else { return };
        queue.waiting.remove(&place.ticket);
        self.waiting -= 1;
        self.forget();
    }

    /// One gives back the seats that it has had for so long.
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

    /// While nobody waits, nobody has had anything at another's cost.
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

/// The queues of a flow: so many different ones, in order.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "`left` is at least 1, and a card is below `queues`"
)]
pub(super) fn deal(mut flow: u64, queues: u64, hand: u64) -> Vec<u64> {
    let mut dealt = Vec::new();
    for left in (1..=queues).rev().take(hand as usize) {
        let (mut card, mut place) = (flow % left, 0);
        flow /= left;
        // It is counted among those that are left.
        while dealt.get(place).is_some_and(|taken| *taken <= card) {
            card += 1;
            place += 1;
        }
        dealt.insert(place, card);
    }
    dealt
}
