//! Clock skew detection against peers. Pure.
//!
//! There is no reference clock: a machine is skewed if it differs from most responding peers. If only two machines differ, both report it.

use super::NodeProblem;

/// Hardware clocks count whole seconds, so machines that have just booted differ by up to one.
const SKEWED_MILLISECONDS: u64 = 2000;
/// The condition clears below this offset.
const RIGHT_MILLISECONDS: u64 = 1000;
/// Consecutive checks needed to change state. Machines step their clocks at different moments, and a single response may be delayed.
const LOOKS: u32 = 3;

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
    told: Option<(i64, NodeProblem)>,
    /// Consecutive checks that disagreed with the reported state.
    against: u32,
}

impl Skew {
    /// Processes the samples from the peers that responded.
    pub(super) fn learn(&mut self, readings: &[ClockSample]) {
        let limit = if self.told.is_some() { RIGHT_MILLISECONDS } else { SKEWED_MILLISECONDS };
        let seen = skew(readings, limit);
        let is_news = match (&self.told, &seen) {
            (None, None) => false,
            (Some((told, _)), Some((now, _))) => {
                told.abs_diff(*now) > SKEWED_MILLISECONDS.max(told.unsigned_abs() / 4)
            }
            (Some(_), None) | (None, Some(_)) => true,
        };
        self.against = if is_news { self.against.saturating_add(1) } else { 0 };
        if self.against == LOOKS {
            (self.told, self.against) = (seen, 0);
        }
    }

    pub(super) fn finding(&self) -> Option<NodeProblem> {
        self.told.as_ref().map(|(_, finding)| finding.clone())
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
    fn after(skew: &mut Skew, looks: u32, ahead: &[i64], error: u64) -> Option<String> {
        let reading = |(ahead, number): (&i64, u32)| ClockSample {
            peer: format!("n{number}"),
            ahead_milliseconds: *ahead,
            error_milliseconds: error,
        };
        let readings: Vec<ClockSample> = ahead.iter().zip(1..).map(reading).collect();
        (0..looks).for_each(|_| skew.learn(&readings));
        skew.finding().map(|it| it.message)
    }

    #[test]
    fn only_a_clock_that_differs_from_the_majority_is_skewed() {
        for (ahead, error, said) in [
            (&[299_990, 300_020][..], 5, Some("its clock is 300 s ahead of that of n1 and n2")),
            (&[-9000, 3, -9000], 5, Some("its clock is 9 s behind that of n1 and n3")),
            (&[i64::MIN], 5, Some("its clock is 9223372036854776 s behind that of n1")),
            (&[-300_000, 3], 5, None),
            (&[-5000, 5000], 5, None),
            (&[1900, 1900], 5, None),
            (&[3000, 3000], 1200, None),
            (&[], 5, None),
        ] {
            let found = after(&mut Skew::default(), LOOKS, ahead, error);
            assert_eq!(found.as_deref(), said, "{ahead:?}");
        }
    }

    #[test]
    fn clock_skew_is_debounced_and_its_message_is_stable() {
        let skew = &mut Skew::default();
        assert_eq!(after(skew, LOOKS - 1, &[3000], 0), None);
        assert_eq!(after(skew, 1, &[0], 0), None);
        assert_eq!(after(skew, LOOKS - 1, &[3000], 0), None);
        let said = after(skew, 1, &[3000], 0);
        assert!(said.is_some());
        assert_eq!(after(skew, 20, &[1500], 0), said);
        assert!(after(skew, LOOKS, &[60_000], 0).is_some_and(|it| it.contains("60 s")));
        assert!(after(skew, LOOKS - 1, &[900], 0).is_some());
        assert_eq!(after(skew, 1, &[900], 0), None);
    }
}
