//! Pure selection of a clock correction from SNTP samples, after RFC 5905, section 11.2.1.
//!
//! An offset within [`TOLERATED`] is ignored. A larger one needs a majority of the responding servers: two of three, or both of two. A
//! single server must agree across [`TIMES_ALONE`] separate requests, so that no single forged or wrong reply steps the clock.

use std::cmp::Reverse;
use std::net::IpAddr;

/// The largest offset, in milliseconds, that is not worth stepping the clock for.
pub const TOLERATED: u64 = 100;
/// The maximum number of servers queried. Three suffice to detect one falseticker.
pub const SERVERS: usize = 3;
/// The number of agreeing samples required from a single server.
pub const TIMES_ALONE: usize = 3;

/// The clock offset measured against one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerSample {
    pub server: IpAddr,
    /// The correction to add to the local clock.
    pub offset_milliseconds: i64,
    /// The error bound of the offset.
    pub error_milliseconds: u64,
}

/// The result of clock selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Use this sample: step by its offset unless that is tolerable.
    Follow(ServerSample),
    /// Query the only responding server again.
    AskAgain(IpAddr),
    /// No majority agrees, or no server responded. The clock is unchanged.
    Disagreement,
}

impl ServerSample {
    /// Returns whether the offset is too small to correct.
    pub fn is_tolerable(&self) -> bool {
        self.offset_milliseconds.unsigned_abs() <= TOLERATED
    }

    /// Returns whether the two samples agree within their error bounds.
    fn agrees_with(&self, other: &Self) -> bool {
        let apart = self.offset_milliseconds.abs_diff(other.offset_milliseconds);
        let errors = self.error_milliseconds.saturating_add(other.error_milliseconds);
        apart <= errors.max(TOLERATED)
    }
}

/// Selects among one round's samples, which are ordered by server preference.
pub fn judge(answers: &[ServerSample]) -> Verdict {
    let servers = distinct(answers.iter());
    let friends =
        |answer: &ServerSample| distinct(answers.iter().filter(|it| it.agrees_with(answer)));
    // Prefer the most precise sample, then the first. Reverse, because max_by_key returns the last.
    let worth = |answer: &&ServerSample| (friends(answer), Reverse(answer.error_milliseconds));
    let Some(best) = answers.iter().rev().max_by_key(worth) else {
        return Verdict::Disagreement;
    };
    if servers > 1 {
        let most_agree = friends(best) * 2 > servers;
        return if most_agree { Verdict::Follow(*best) } else { Verdict::Disagreement };
    }
    if best.is_tolerable() {
        return Verdict::Follow(*best);
    }
    if !answers.iter().all(|answer| answer.agrees_with(best)) {
        return Verdict::Disagreement;
    }
    if answers.len() < TIMES_ALONE {
        return Verdict::AskAgain(best.server);
    }
    Verdict::Follow(*best)
}

fn distinct<'a>(answers: impl Iterator<Item = &'a ServerSample>) -> usize {
    answers.map(|answer| answer.server).collect::<std::collections::BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000;

    fn answer(server: u8, offset_milliseconds: i64) -> ServerSample {
        ServerSample {
            server: [10, 0, 0, server].into(),
            offset_milliseconds,
            error_milliseconds: 30,
        }
    }

    fn judged(answers: &[(u8, i64)]) -> Verdict {
        judge(&answers.iter().map(|(server, offset)| answer(*server, *offset)).collect::<Vec<_>>())
    }

    #[test]
    fn two_of_three_overrule_the_third() {
        for lie in [-DAY, 3_000, DAY] {
            assert_eq!(judged(&[(1, lie), (2, 10), (3, 20)]), Verdict::Follow(answer(2, 10)));
            let behind = [(1, DAY), (2, DAY + lie), (3, DAY + 5)];
            assert_eq!(judged(&behind), Verdict::Follow(answer(1, DAY)));
        }
    }

    #[test]
    fn disagreeing_servers_do_not_step_the_clock() {
        assert_eq!(judged(&[(1, -DAY), (2, 0), (3, DAY)]), Verdict::Disagreement);
        assert_eq!(judged(&[(1, 0), (2, DAY)]), Verdict::Disagreement);
        assert_eq!(judged(&[]), Verdict::Disagreement);
    }

    #[test]
    fn single_server_needs_three_agreeing_samples() {
        let server = answer(1, 0).server;
        assert_eq!(judged(&[(1, 5)]), Verdict::Follow(answer(1, 5)));
        for step in [-DAY, DAY] {
            assert_eq!(judged(&[(1, step)]), Verdict::AskAgain(server));
            assert_eq!(judged(&[(1, step), (1, step + 9)]), Verdict::AskAgain(server));
            let thrice = [(1, step), (1, step + 9), (1, step - 9)];
            assert_eq!(judged(&thrice), Verdict::Follow(answer(1, step)));
            assert_eq!(judged(&[(1, step), (1, 0)]), Verdict::Disagreement);
        }
    }

    #[test]
    fn samples_agree_within_their_error_bounds() {
        let vague = ServerSample { error_milliseconds: 2_000, ..answer(1, 1_500) };
        assert_eq!(judge(&[vague, answer(2, 0)]), Verdict::Follow(answer(2, 0)));
        assert_eq!(judged(&[(1, 1_500), (2, 0)]), Verdict::Disagreement);
    }
}
