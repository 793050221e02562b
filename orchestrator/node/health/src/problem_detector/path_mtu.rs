//! The largest packet that reaches one other machine (after RFC 8899). Pure.
//!
//! Each round has a packet as large as the machine's link claims to carry, and a small one behind it. When only the small one is
//! answered, sizes in between are tried, round after round without a pause. One answer to the large packet ends all suspicion, so loss
//! by chance is not taken for a limit. A router that says that a packet is too large is no fault: the kernel then sends it in pieces.
//!
//! Sizes are those of IP packets, as an MTU is.

use std::cmp::Reverse;

/// Headers, and what [`super::echo`] has to say.
pub(super) const SMALL_BYTES: u16 = 76;
/// Sizes that are tried at once: four rounds tell the byte, of jumbo frames five.
const RUNGS: u32 = 8;
/// Where one packet in five is lost either way, so many in a row are lost once in 200,000 times.
const MISSES: u32 = 12;
/// Of a machine that answers nothing for so many rounds, nothing is known any more.
const SILENCES: u32 = 10;

/// See the module.
#[derive(Debug)]
pub(super) struct PathMtu {
    claimed: u16,
    /// The largest that was answered since the large one was not…
    passes: u16,
    /// …and the smallest above it that was not, the last time.
    fails: u16,
    /// Rounds of this search in which something was answered, and the large one was not.
    misses: u32,
    silences: u32,
    limit: Option<u16>,
}

impl PathMtu {
    /// From a link that claims this MTU.
    pub(super) fn new(claimed: u16) -> Self {
        let claimed = claimed.max(SMALL_BYTES);
        Self { claimed, passes: SMALL_BYTES, fails: claimed, misses: 0, silences: 0, limit: None }
    }

    /// What to send in the next round, in this order.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "16-bit sizes, of which `passes` is the smaller"
    )]
    pub(super) fn sizes(&self) -> Vec<u16> {
        let mut sizes = vec![self.claimed];
        if self.misses > 0 {
            let span = u32::from(self.fails - self.passes);
            let rung = |step: u32| self.passes + (span * step / (RUNGS + 1)) as u16;
            sizes.extend((0..=RUNGS + 1).map(rung).chain(self.limit));
        }
        sizes.push(SMALL_BYTES);
        sizes.sort_unstable_by_key(|size| Reverse(*size));
        sizes.dedup();
        sizes
    }

    /// Takes in which of [`PathMtu::sizes`] were answered.
    pub(super) fn learn(&mut self, answered: &[u16]) {
        let Some(largest) = answered.iter().copied().max() else {
            self.silences = self.silences.saturating_add(1);
            if self.silences == SILENCES {
                *self = Self::new(self.claimed);
            }
            return;
        };
        if largest >= self.claimed {
            *self = Self::new(self.claimed);
            return;
        }
        let sent = self.sizes();
        if self.misses >= MISSES && largest != self.passes {
            // It may be another limit now. The old one stands until that is known.
            (self.passes, self.misses) = (largest, 0);
        }
        self.passes = self.passes.max(largest);
        self.fails = sent.into_iter().filter(|it| *it > self.passes).min().unwrap_or(self.claimed);
        (self.misses, self.silences) = (self.misses.saturating_add(1), 0);
        if self.misses >= MISSES {
            self.limit = Some(self.passes);
        }
    }

    /// Whether the next round should come at once.
    pub(super) fn is_searching(&self) -> bool {
        (1..MISSES).contains(&self.misses) && self.silences == 0
    }

    /// The largest size that passes, if that is less than the link claims.
    pub(super) fn limit(&self) -> Option<u16> {
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One look: a round, and those of a search. Gives how many packets were sent.
    fn look(way: &mut PathMtu, mut arrives: impl FnMut(u16) -> bool) -> usize {
        let mut packets = 0;
        loop {
            let sizes = way.sizes();
            packets += sizes.len();
            way.learn(&sizes.into_iter().filter(|size| arrives(*size)).collect::<Vec<_>>());
            if !way.is_searching() {
                return packets;
            }
        }
    }

    #[test]
    fn a_limit_is_found_to_the_byte_at_the_first_look() {
        for (claimed, limit) in [(1500, 1400), (1500, 1499), (1500, 576), (9000, 1500), (9216, 76)]
        {
            let mut way = PathMtu::new(claimed);
            assert_eq!(look(&mut way, |_| true), 2, "a good way costs two packets");
            assert_eq!(way.limit(), None);
            look(&mut way, |size| size <= limit);
            assert_eq!(way.limit(), Some(limit));
            assert!(look(&mut way, |size| size <= limit) <= 4, "and a bad one four");
        }
    }

    #[test]
    fn a_limit_is_followed_until_it_is_gone_or_the_machine_is() {
        let mut way = PathMtu::new(1500);
        for limit in [1400, 1280, 1450] {
            look(&mut way, |size| size <= limit);
            assert_eq!(way.limit(), Some(limit));
        }
        look(&mut way, |_| true);
        assert_eq!(way.limit(), None);
        look(&mut way, |size| size <= 1400);
        for _ in 0..SILENCES {
            assert_eq!(way.limit(), Some(1400));
            look(&mut way, |_| false);
        }
        assert_eq!(way.limit(), None);
    }

    #[test]
    fn loss_by_chance_is_no_limit_and_does_not_move_one() {
        let mut dice = 1_u64;
        let mut arrives = move || {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            !(dice >> 33).is_multiple_of(5)
        };
        let (mut good, mut bad) = (PathMtu::new(1500), PathMtu::new(1500));
        look(&mut bad, |size| size <= 1400);
        for _ in 0..1000 {
            look(&mut good, |_| arrives());
            look(&mut bad, |size| size <= 1400 && arrives());
            assert_eq!((good.limit(), bad.limit()), (None, Some(1400)));
        }
    }
}
