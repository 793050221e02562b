//! How far a node may believe its copy of the state.
//!
//! Voters that it does not hear may be a majority, and give its addresses to another node; or they are dead, and nobody else will
//! answer for them. It cannot know which. So it stops before the first can happen, and goes on when its link shows the second.
//!
//! ```text
//!         most voters unheard for `pause`           and for `alone`
//!  Sure ──────────────────────────────────► Paused ─────────────────► Alone
//!    ▲                                        │                         │
//!    └────────────────────────────────────────┴─────────────────────────┘ they are heard, and the copy has caught up
//! ```

use std::time::Duration;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumContact {
    /// What its copy says is so.
    Sure,
    /// Another node may be about to take over. Neighbours that know this one already go on sending to it.
    Paused,
    /// Another would have taken over by now: what nobody answers for is still this node's.
    Alone,
}

/// When a standing begins, after most voters were last heard.
#[derive(Clone, Copy, Debug)]
pub struct ContactTimeouts {
    /// Less than the others wait until they take a node for dead.
    pub pause: Duration,
    /// More than that and an election together.
    pub alone: Duration,
}

impl ContactTimeouts {
    /// The standing of a node that has not been sure for so long.
    #[must_use]
    pub fn after(self, silence: Duration) -> QuorumContact {
        match silence {
            _ if silence < self.pause => QuorumContact::Sure,
            _ if silence < self.alone => QuorumContact::Paused,
            _ => QuorumContact::Alone,
        }
    }
}

/// For how long a majority of the voters has not been heard, given that of each; a voter hears itself.
#[must_use]
pub fn silence_of_most(mut each: Vec<Duration>) -> Duration {
    each.sort_unstable_by(|one, other| other.cmp(one));
    each.get(each.len() / 2).copied().unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_that_is_not_heard_can_take_an_address_away() {
        let most = |each: &[u64]| {
            silence_of_most(each.iter().copied().map(Duration::from_secs).collect()).as_secs()
        };
        assert_eq!(most(&[0]), 0);
        assert_eq!(most(&[0, 9]), 0, "one of two decides nothing");
        assert_eq!(most(&[0, 9, 1]), 1);
        assert_eq!(most(&[0, 9, 8]), 8);
        assert_eq!(most(&[0, 0, 7, 9, 8]), 7, "two of five hear each other, and are cut off");
    }
}
