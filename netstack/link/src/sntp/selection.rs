//! Whether time servers' answers are reason enough to move a clock (after the selection of RFC 5905, section 11.2.1).
//!
//! A clock that is right within [`TOLERATED`] is left alone. To move it, most of the servers that answered have to agree:
//! two of three, or both of two. Where there is only one, it has to say the same [`TIMES_ALONE`] times, each to a question
//! of its own, so that no single answer moves the clock, forged or mistaken. Pure.

use std::cmp::Reverse;
use std::net::IpAddr;

/// A clock that is off by less is left alone: a step that nobody notices is not worth the surprise. In milliseconds.
pub const TOLERATED: u64 = 100;
/// How many servers are asked, if there are so many: one of three may lie, and is found out.
pub const SERVERS: usize = 3;
/// How often a server is asked that is alone.
pub const TIMES_ALONE: usize = 3;

/// One server's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerSample {
    /// Who says so.
    pub server: IpAddr,
    /// What has to be added to our clock, in milliseconds.
    pub offset_milliseconds: i64,
    /// How far from the truth that may be, in milliseconds.
    pub error_milliseconds: u64,
}

/// What the answers come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The clock is right, or is to be moved by the answer's offset.
    Follow(ServerSample),
    /// The one server that answers has to be asked again.
    AskAgain(IpAddr),
    /// Most do not agree, so the clock stays as it is; also if nobody answered.
    Disagreement,
}

impl ServerSample {
    /// Whether our clock is as good as right.
    pub fn is_tolerable(&self) -> bool {
        self.offset_milliseconds.unsigned_abs() <= TOLERATED
    }

    /// Whether both can be true.
    fn agrees_with(&self, other: &Self) -> bool {
        let apart = self.offset_milliseconds.abs_diff(other.offset_milliseconds);
        let errors = self.error_milliseconds.saturating_add(other.error_milliseconds);
        apart <= errors.max(TOLERATED)
    }
}

/// Judges the answers of one round, those of the best server first.
pub fn judge(answers: &[ServerSample]) -> Verdict {
    let servers = distinct(answers.iter());
    let friends =
        |answer: &ServerSample| distinct(answers.iter().filter(|it| it.agrees_with(answer)));
    // Of several the most exact, and of those the first: max_by_key takes the last.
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
    fn servers_that_all_differ_move_nothing() {
        assert_eq!(judged(&[(1, -DAY), (2, 0), (3, DAY)]), Verdict::Disagreement);
        assert_eq!(judged(&[(1, 0), (2, DAY)]), Verdict::Disagreement);
        assert_eq!(judged(&[]), Verdict::Disagreement);
    }

    #[test]
    fn one_server_has_to_say_it_three_times() {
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
    fn answers_agree_as_far_as_their_errors_allow() {
        let vague = ServerSample { error_milliseconds: 2_000, ..answer(1, 1_500) };
        assert_eq!(judge(&[vague, answer(2, 0)]), Verdict::Follow(answer(2, 0)));
        assert_eq!(judged(&[(1, 1_500), (2, 0)]), Verdict::Disagreement);
    }
}
