//! Decides whether a node keeps announcing its load balancer addresses after it loses contact with a majority of the voters (control-plane
//! machines).
//!
//! The node cannot tell whether those voters are still running and will move its addresses to another node, or are down and will not. It
//! therefore stops announcing before the addresses could be moved. Later it resumes announcing each address for which no other host
//! answers.
//!
//! ```text
//!         majority unreachable for `pause`          and for `alone`
//!  Sure ──────────────────────────────────► Paused ─────────────────► Alone
//!    ▲                                        │                         │
//!    └────────────────────────────────────────┴─────────────────────────┘ contact is restored and the cache has caught up
//! ```

use std::time::Duration;

/// Whether a node can reach a majority of the voters (control-plane machines), which decides whether it may announce addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumContact {
    /// The node's cached assignments are current.
    Sure,
    /// Another node may be about to take over. Hosts that have cached this node's MAC address keep sending to it.
    Paused,
    /// Any takeover would have finished, so the node resumes announcing addresses that no other host answers for.
    Alone,
}

/// State transition delays, measured from the last contact with a majority of voters.
#[derive(Clone, Copy, Debug)]
pub struct ContactTimeouts {
    /// Must be shorter than the time after which the cluster declares a node dead.
    pub pause: Duration,
    /// Must be longer than the time to declare a node dead plus a leader election.
    pub alone: Duration,
}

impl ContactTimeouts {
    /// The state after the given time without quorum contact.
    #[must_use]
    pub fn after(self, silence: Duration) -> QuorumContact {
        match silence {
            _ if silence < self.pause => QuorumContact::Sure,
            _ if silence < self.alone => QuorumContact::Paused,
            _ => QuorumContact::Alone,
        }
    }
}

/// Returns how long a majority of voters has been unreachable, given the duration for each voter. A voter's own duration is zero.
#[must_use]
pub fn majority_silence(mut each: Vec<Duration>) -> Duration {
    each.sort_unstable_by(|one, other| other.cmp(one));
    each.get(each.len() / 2).copied().unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unreachable_majority_counts_as_lost_contact() {
        let most = |each: &[u64]| {
            majority_silence(each.iter().copied().map(Duration::from_secs).collect()).as_secs()
        };
        assert_eq!(most(&[0]), 0);
        assert_eq!(most(&[0, 9]), 0, "one of two decides nothing");
        assert_eq!(most(&[0, 9, 1]), 1);
        assert_eq!(most(&[0, 9, 8]), 8);
        assert_eq!(most(&[0, 0, 7, 9, 8]), 7, "two of five hear each other, and are cut off");
    }
}
