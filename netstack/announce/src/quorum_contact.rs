//! Decides whether a node keeps announcing its load balancer addresses after it loses contact with a majority of the
//! voters (control-plane machines).
//!
//! The node cannot tell whether those voters are still running and will move its addresses to another node, or are down
//! and will not. It therefore stops announcing before the addresses could be moved. Later it resumes announcing each
//! address for which no other host answers.
//!
//! ```text
//!            majority unreachable for `pause`       and for `resume`
//!  Confirmed ─────────────────────────────► Paused ─────────────────► Isolated
//!    ▲                                        │                         │
//!    └────────────────────────────────────────┴─────────────────────────┘ contact is restored and the cache has caught up
//! ```

use std::time::Duration;

/// Whether a node can reach a majority of the voters (control-plane machines), which decides whether it may announce
/// addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumContact {
    /// A majority is reachable, so the node's cached address assignments are current.
    Confirmed,
    /// The node stops announcing, because another node may be about to take over. Hosts that have cached this node's
    /// MAC address keep sending to it.
    Paused,
    /// Any takeover would have finished, so the node resumes announcing addresses that no other host answers for.
    Isolated,
}

/// The delays after which an isolated node changes its announcements, measured from its last contact with a majority of
/// the voters (control-plane machines).
#[derive(Clone, Copy, Debug)]
pub struct ContactTimeouts {
    /// The delay until announcements pause. Must be shorter than the time after which the cluster declares a node dead.
    pub pause: Duration,
    /// The delay until unclaimed addresses are announced again. Must be longer than the time to declare a node dead
    /// plus a leader election.
    pub resume: Duration,
}

impl ContactTimeouts {
    /// Returns the state of a node that has not reached a majority of the voters (control-plane machines) for
    /// `silence`.
    #[must_use]
    pub fn state_after(self, silence: Duration) -> QuorumContact {
        if silence < self.pause {
            QuorumContact::Confirmed
        } else if silence < self.resume {
            QuorumContact::Paused
        } else {
            QuorumContact::Isolated
        }
    }
}

/// Returns how long a majority of the voters (control-plane machines) has been unreachable. `silences` holds the time
/// since the last contact with each voter; a voter passes zero for itself.
#[must_use]
pub fn majority_silence(mut silences: Vec<Duration>) -> Duration {
    silences.sort_unstable_by(|one, other| other.cmp(one));
    silences.get(silences.len() / 2).copied().unwrap_or(Duration::MAX)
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
