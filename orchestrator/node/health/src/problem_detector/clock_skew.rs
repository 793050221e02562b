//! Detects that this machine's clock differs from the clocks of other machines. Does no I/O.
//!
//! There is no reference clock: a machine is skewed if it differs from most responding peers. If only two machines
//! differ, both report it.

use super::NodeProblem;

/// The clock offset above which skew is reported. Hardware clocks count whole seconds, so machines that have just
/// booted differ by up to one.
const SKEWED_MILLISECONDS: u64 = 2000;
/// The clock offset below which the skew condition clears.
const CLEAR_MILLISECONDS: u64 = 1000;
/// Number of consecutive checks needed to raise or clear the condition. Machines step their clocks at different
/// moments, and a single response may be delayed.
const DEBOUNCE_CHECKS: u32 = 3;

/// The offset of the local clock from one peer's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClockSample {
    pub(super) peer: String,
    /// How far the local clock is ahead of the peer's. Negative if it is behind.
    pub(super) ahead_milliseconds: i64,
    /// The measurement error: half the round-trip time.
    pub(super) error_milliseconds: u64,
}

/// Clock skew detector with hysteresis.
#[derive(Debug, Default)]
pub(super) struct Skew {
    /// The clock offset in milliseconds at the time of the report, and the reported problem.
    reported: Option<(i64, NodeProblem)>,
    /// Number of consecutive checks that disagreed with the reported state.
    disagreements: u32,
}

impl Skew {
    /// Updates the reported clock skew from the samples of the peers that responded. The report changes only after
    /// [`DEBOUNCE_CHECKS`] consecutive checks disagree with it: skew has appeared, has gone, or differs substantially.
    pub(super) fn observe(&mut self, samples: &[ClockSample]) {
        let limit = if self.reported.is_some() { CLEAR_MILLISECONDS } else { SKEWED_MILLISECONDS };
        let measured = skew(samples, limit);
        let disagrees = match (&self.reported, &measured) {
            (None, None) => false,
            (Some((reported, _)), Some((offset, _))) => {
                reported.abs_diff(*offset) > SKEWED_MILLISECONDS.max(reported.unsigned_abs() / 4)
            }
            (Some(_), None) | (None, Some(_)) => true,
        };
        self.disagreements = if disagrees { self.disagreements.saturating_add(1) } else { 0 };
        if self.disagreements == DEBOUNCE_CHECKS {
            self.reported = measured;
            self.disagreements = 0;
        }
    }

    pub(super) fn problem(&self) -> Option<NodeProblem> {
        self.reported.as_ref().map(|(_, problem)| problem.clone())
    }
}

/// Returns the smallest offset in milliseconds and the problem to report, if the clock differs from a majority of peers
/// by more than `limit` in the same direction.
fn skew(samples: &[ClockSample], limit: u64) -> Option<(i64, NodeProblem)> {
    let sides = [(1, "ClockAhead", "ahead of"), (-1, "ClockBehind", "behind")];
    sides.into_iter().find_map(|(sign, reason, side)| {
        let is_skewed = |sample: &&ClockSample| {
            let offset_min =
                sample.ahead_milliseconds.unsigned_abs().saturating_sub(sample.error_milliseconds);
            sample.ahead_milliseconds.signum() == sign && offset_min > limit
        };
        let skewed: Vec<&ClockSample> = samples.iter().filter(is_skewed).collect();
        let offsets = skewed.iter().map(|sample| sample.ahead_milliseconds);
        let smallest = offsets.min_by_key(|offset| offset.unsigned_abs())?;
        let peers: Vec<&str> = skewed.iter().map(|sample| sample.peer.as_str()).collect();
        let seconds = smallest.unsigned_abs().saturating_add(500) / 1000;
        let message = format!("its clock is {seconds} s {side} that of {}", peers.join(" and "));
        let problem = NodeProblem { condition: "ClockSkewed", reason, message };
        (2 * skewed.len() > samples.len()).then_some((smallest, problem))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs this many checks against peers n1, n2, and so on, and returns the problem's message.
    fn after(skew: &mut Skew, checks: u32, ahead: &[i64], error: u64) -> Option<String> {
        let reading = |(ahead, number): (&i64, u32)| ClockSample {
            peer: format!("n{number}"),
            ahead_milliseconds: *ahead,
            error_milliseconds: error,
        };
        let samples: Vec<ClockSample> = ahead.iter().zip(1..).map(reading).collect();
        (0..checks).for_each(|_| skew.observe(&samples));
        skew.problem().map(|it| it.message)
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
