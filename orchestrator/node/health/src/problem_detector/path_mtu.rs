//! Path MTU discovery for one peer, based on RFC 8899. Does no I/O.
//!
//! Each round sends a packet of the interface MTU, followed by a small one. If only the small one gets a reply,
//! back-to-back rounds probe the sizes in between. One reply to the large packet resets the search, so random loss is
//! not mistaken for a limit. An ICMP "packet too big" is not a fault, because the kernel then fragments.
//!
//! Sizes are IP packet sizes, like an MTU.

use std::cmp::Reverse;

/// Size of the smallest probe: headers plus the [`super::echo`] payload.
pub(super) const SMALL_BYTES: u16 = 76;
/// Number of packet sizes probed per round. Finding the exact MTU takes four rounds, or five with jumbo frames.
const SEARCH_STEPS: u32 = 8;
/// Number of consecutive lost full-size probes that confirm a lower MTU. At 20% loss in each direction, this happens by
/// chance once in 200,000 times.
const MISSES: u32 = 12;
/// Number of probe rounds without any reply after which a peer's MTU search is reset.
const SILENCES: u32 = 10;

/// The path MTU search state for one peer.
#[derive(Debug)]
pub(super) struct PathMtu {
    link_mtu: u16,
    /// The largest size that got a reply since the full-size probe began failing.
    passes: u16,
    /// The smallest size above `passes` that got no reply in the last round.
    fails: u16,
    /// Number of rounds in this search in which smaller probes got a reply but the full-size one did not.
    misses: u32,
    silences: u32,
    limit: Option<u16>,
}

impl PathMtu {
    /// Creates the search state, assuming at first that the path MTU equals the interface MTU.
    pub(super) fn new(link_mtu: u16) -> Self {
        let link_mtu = link_mtu.max(SMALL_BYTES);
        Self { link_mtu, passes: SMALL_BYTES, fails: link_mtu, misses: 0, silences: 0, limit: None }
    }

    /// The sizes to send in the next round, in order.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "16-bit sizes, of which `passes` is the smaller"
    )]
    pub(super) fn sizes(&self) -> Vec<u16> {
        let mut sizes = vec![self.link_mtu];
        if self.misses > 0 {
            let span = u32::from(self.fails - self.passes);
            let rung = |step: u32| self.passes + (span * step / (SEARCH_STEPS + 1)) as u16;
            sizes.extend((0..=SEARCH_STEPS + 1).map(rung).chain(self.limit));
        }
        sizes.push(SMALL_BYTES);
        sizes.sort_unstable_by_key(|size| Reverse(*size));
        sizes.dedup();
        sizes
    }

    /// Advances the path MTU search with the probe sizes that got a reply in one round.
    ///
    /// The path MTU is at least `passes` and below `fails`. `misses` counts the rounds in which only smaller probes
    /// than the link MTU got a reply; after [`MISSES`] of them, `passes` is reported as the limit. The search restarts
    /// after a full-size reply, or after [`SILENCES`] rounds without any reply.
    pub(super) fn observe(&mut self, answered: &[u16]) {
        let Some(largest) = answered.iter().copied().max() else {
            self.silences = self.silences.saturating_add(1);
            if self.silences == SILENCES {
                *self = Self::new(self.link_mtu);
            }
            return;
        };
        if largest >= self.link_mtu {
            *self = Self::new(self.link_mtu);
            return;
        }
        let sent = self.sizes();
        if self.misses >= MISSES && largest != self.passes {
            // The limit may have changed. Keep reporting the old one until the new one is confirmed.
            self.passes = largest;
            self.misses = 0;
        }
        self.passes = self.passes.max(largest);
        self.fails =
            sent.into_iter().filter(|size| *size > self.passes).min().unwrap_or(self.link_mtu);
        self.misses = self.misses.saturating_add(1);
        self.silences = 0;
        if self.misses >= MISSES {
            self.limit = Some(self.passes);
        }
    }

    /// Whether a search is in progress, so that the next probe round should start immediately.
    pub(super) fn is_searching(&self) -> bool {
        (1..MISSES).contains(&self.misses) && self.silences == 0
    }

    /// The path MTU, if lower than the interface MTU.
    pub(super) fn limit(&self) -> Option<u16> {
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one check, including any search rounds. Returns the number of packets sent.
    fn check(path: &mut PathMtu, mut arrives: impl FnMut(u16) -> bool) -> usize {
        let mut packets = 0;
        loop {
            let sizes = path.sizes();
            packets += sizes.len();
            path.observe(&sizes.into_iter().filter(|size| arrives(*size)).collect::<Vec<_>>());
            if !path.is_searching() {
                return packets;
            }
        }
    }

    #[test]
    fn exact_path_mtu_is_found_in_one_check() {
        for (link_mtu, limit) in [(1500, 1400), (1500, 1499), (1500, 576), (9000, 1500), (9216, 76)]
        {
            let mut path = PathMtu::new(link_mtu);
            assert_eq!(check(&mut path, |_| true), 2, "a good way costs two packets");
            assert_eq!(path.limit(), None);
            check(&mut path, |size| size <= limit);
            assert_eq!(path.limit(), Some(limit));
            assert!(check(&mut path, |size| size <= limit) <= 4, "and a bad one four");
        }
    }

    #[test]
    fn path_mtu_follows_changes_and_resets_when_the_peer_stops_responding() {
        let mut path = PathMtu::new(1500);
        for limit in [1400, 1280, 1450] {
            check(&mut path, |size| size <= limit);
            assert_eq!(path.limit(), Some(limit));
        }
        check(&mut path, |_| true);
        assert_eq!(path.limit(), None);
        check(&mut path, |size| size <= 1400);
        for _ in 0..SILENCES {
            assert_eq!(path.limit(), Some(1400));
            check(&mut path, |_| false);
        }
        assert_eq!(path.limit(), None);
    }

    #[test]
    fn random_loss_does_not_create_or_change_a_limit() {
        let mut dice = 1_u64;
        let mut arrives = move || {
            dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            !(dice >> 33).is_multiple_of(5)
        };
        let (mut good, mut bad) = (PathMtu::new(1500), PathMtu::new(1500));
        check(&mut bad, |size| size <= 1400);
        for _ in 0..1000 {
            check(&mut good, |_| arrives());
            check(&mut bad, |size| size <= 1400 && arrives());
            assert_eq!((good.limit(), bad.limit()), (None, Some(1400)));
        }
    }
}
