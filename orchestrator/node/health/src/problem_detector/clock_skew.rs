//! Detects that this machine's clock differs from the clocks of other machines. Does no I/O.
//!
//! There is no reference clock: a machine is skewed if it differs from most responding peers. If only two machines differ, both report it.

use super::NodeProblem;

/// Hardware clocks count whole seconds, so machines that have just booted differ by up to one.
const SKEWED_MILLISECONDS: u64 = 2000;
/// The condition clears below this offset.
const CLEAR_MILLISECONDS: u64 = 1000;
/// Consecutive checks needed to change state. Machines step their clocks at different moments, and a single response may be delayed.
const DEBOUNCE_CHECKS: u32 = 3;

/// The offset of the local clock from one peer's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClockSample {
    pub(super) peer: String,
    /// Negative if the local clock is behind.
    pub(super) ahead_milliseconds: i64,
    /// The measurement error: half the round-trip time.
    pub(super) error_milliseconds: u64,
}

/// Clock skew detector with hysteresis.
#[derive(Debug, Default)]
pub(super) struct Skew {
    /// The reported problem and the offset when it was reported.
    reported: Option<(i64, NodeProblem)>,
    /// Consecutive checks that disagreed with the reported state.
    against: u32,
}

impl Skew {
    /// Processes the samples from the peers that responded.
    pub(super) fn observe(&mut self, readings: &[ClockSample]) {
        let limit = if self.reported.is_some() { CLEAR_MILLISECONDS } else { SKEWED_MILLISECONDS };
        let seen = skew(readings, limit);
        let changed = match (&self.reported, &seen) {
            (None, None) => false,
            (Some((reported, _)), Some((now, _))) => {
                reported.abs_diff(*now) > SKEWED_MILLISECONDS.max(reported.unsigned_abs() / 4)
            }
            (Some(_), None) | (None, Some(_)) => true,
        };
        self.against = if changed { self.against.saturating_add(1) } else { 0 };
        if self.against == DEBOUNCE_CHECKS {
            (self.reported, self.against) = (seen, 0);
        }
    }

    pub(super) fn finding(&self) -> Option<NodeProblem> {
        self.reported.as_ref().map(|(_, finding)| finding.clone())
    }
}

/// The minimum offset from a majority of peers, all in the same direction.
fn skew(readings: &[ClockSample], limit: u64) -> Option<(i64, NodeProblem)> {
    let sides = [(1, "ClockAhead", "ahead of"), (-1, "ClockBehind", "behind")];
    sides.into_iter().find_map(|(sign, reason, side)| {
        let is_off = |it: &&ClockSample| {
            let surely = it.ahead_milliseconds.unsigned_abs().saturating_sub(it.error_milliseconds);
            it.ahead_milliseconds.signum() == sign && surely > limit
        };
        let off: Vec<&ClockSample> = readings.iter().filter(is_off).collect();
        let least =
            off.iter().map(|it| it.ahead_milliseconds).min_by_key(|it| it.unsigned_abs())?;
        let peers: Vec<&str> = off.iter().map(|it| it.peer.as_str()).collect();
        let seconds = least.unsigned_abs().saturating_add(500) / 1000;
        let message = format!("its clock is {seconds} s {side} that of {}", peers.join(" and "));
        let finding = NodeProblem { condition: "ClockSkewed", reason, message };
        (2 * off.len() > readings.len()).then_some((least, finding))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The message after the given number of checks against n1, n2…
    fn after(skew: &mut Skew, checks: u32, ahead: &[i64], error: u64) -> Option<String> {
        let reading = |(ahead, number): (&i64, u32)| ClockSample {
            peer: format!("n{number}"),
            ahead_milliseconds: *ahead,
            error_milliseconds: error,
        };
        let readings: Vec<ClockSample> = ahead.iter().zip(1..).map(reading).collect();
        (0..checks).for_each(|_| skew.observe(&readings));
        skew.finding().map(|it| it.message)
    }

    #[test]
    fn only_a_clock_that_differs_from_the_majority_is_skewed() {
        for (ahead, error, expected) in [
            (&[299_990, 300_020][..], 5, Some("its clock is 300 s ahead of that of n1 and n2")),
            (&[-9000, 3, -9000], 5, Some("its clock is 9 s behind that of n1 and n3")),
            (&[i64::MIN], 5, Some("its clock is 9223372036854776 s behind that of n1")),
            (&[-300_000, 3], 5, None),
            (&[-5000, 5000], 5, None),
            (&[1900, 1900], 5, None),
            (&[3000, 3000], 1200, None),
            (&[], 5, None),
        ] {
            let found = after(&mut Skew::default(), DEBOUNCE_CHECKS, ahead, error);
            assert_eq!(found.as_deref(), expected, "{ahead:?}");
        }
    }

    #[test]
    fn clock_skew_is_debounced_and_its_message_is_stable() {
        let skew = &mut Skew::default();
        assert_eq!(after(skew, DEBOUNCE_CHECKS - 1, &[3000], 0), None);
        assert_eq!(after(skew, 1, &[0], 0), None);
        assert_eq!(after(skew, DEBOUNCE_CHECKS - 1, &[3000], 0), None);
        let expected = after(skew, 1, &[3000], 0);
        assert!(expected.is_some());
        assert_eq!(after(skew, 20, &[1500], 0), expected);
        assert!(after(skew, DEBOUNCE_CHECKS, &[60_000], 0).is_some_and(|it| it.contains("60 s")));
        assert!(after(skew, DEBOUNCE_CHECKS - 1, &[900], 0).is_some());
        assert_eq!(after(skew, 1, &[900], 0), None);
    }
}
