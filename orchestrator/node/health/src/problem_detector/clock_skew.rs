//! Whether this machine's clock is that of the others. Pure.
//!
//! Nobody knows the true time here: who differs from most of those that it hears is the one that is wrong. Of two that differ, both
//! say so.

use super::NodeProblem;

/// Hardware clocks count whole seconds, so machines that have just booted differ by up to one.
const SKEWED_MILLISECONDS: u64 = 2000;
/// Below this it is over.
const RIGHT_MILLISECONDS: u64 = 1000;
/// Machines hear of a new time one after the other; and one answer may have been held up.
const LOOKS: u32 = 3;

/// This clock against that of another machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClockSample {
    pub(super) peer: String,
    /// Negative if this one is behind.
    pub(super) ahead_milliseconds: i64,
    /// How far from the truth that may be: half of the time that the answer took.
    pub(super) error_milliseconds: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Skew {
    /// By how much it was ahead when that was said.
    told: Option<(i64, NodeProblem)>,
    /// Looks in a row that said something else.
    against: u32,
}

impl Skew {
    /// Takes in what the machines that have answered say.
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

/// How far this clock is at least from more than half of the others, all on one side.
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

    /// What is said after so many looks at n1, n2…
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
    fn who_differs_from_most_is_wrong_and_nobody_else() {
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
    fn it_takes_some_looks_either_way_and_its_words_stay_while_it_is_about_the_same() {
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
