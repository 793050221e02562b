//! Automatic Raft membership management: selects the voters (control-plane members) and proposes at most one membership
//! change at a time.
//!
//! ```text
//!   Raft members ────────┐
//!   Machines and Nodes ──┼──► desired voters ──► one step towards them, or none ──► executed by the leader
//!   node health ─────────┘    (tracks how long each machine has been up or down)
//! ```
//!
//! A voter is replaced in three steps: a machine becomes a learner, it catches up, and one change promotes it and
//! removes the old voter. That change uses joint consensus, so a three-voter cluster never has four.
//!
//! # Rules
//!
//! - There are three voters, or five with at least five eligible machines, unless fewer are configured. A cluster
//!   bootstrapped with one voter keeps one until it has three machines. Two voters occur only after bootstrapping with
//!   two, when a third was expelled or removed without a replacement, or while the only voter hands over.
//! - Eligibility is the Machine's `spec.voting`, which nodes cannot write. A voter with that field unset stays a voter.
//! - A change must increase fault tolerance, or leave it at one failure or more. A demoted voter of three therefore
//!   stays until it has a replacement. The exceptions are requests for fewer voters: an expulsion, a confirmed removal,
//!   and a lower maximum.
//! - With fewer than three voters, a demoted one hands over to a single successor.
//! - The only voter has one learner, which can take over by a quorum recovery, unless the maximum is one.
//! - A witness votes only among three or more voters, and transfers leadership at once.
//! - A voter that is down for [`VoterTimeouts::max_downtime`], or [`VoterTimeouts::max_cordoned_downtime`] if cordoned,
//!   is replaced if a candidate exists. On its return it does not displace a healthy voter.
//! - Voters are spread over zones where possible: at promotion, and after the cluster has been healthy for
//!   [`VoterTimeouts::stable_period`].
//! - A machine with a failing disk is treated as demoted, and transfers leadership immediately.
//! - A leader transfers leadership before it is removed.
//!
//! The state lasts for one term: a new leader restarts the downtime counters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::VoterEligibility;

mod candidate;
mod participant;
mod selection;
#[cfg(test)]
mod tests;

pub use candidate::{VoterCandidate, corrections, list_candidates};

use crate::planted_bugs::{self, Bug};
use participant::Participant;
use selection::Selection;

/// A Raft member, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The public identity key, in the form used by Machines.
    pub key: String,
    /// Whether the member is a voter rather than a learner.
    pub votes: bool,
    /// Whether the member responds to the leader and is nearly caught up.
    pub follows: bool,
}

/// The Raft membership: voters and learners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// The leader's member ID.
    pub leader: u64,
    /// All members, by member ID.
    pub all: BTreeMap<u64, Member>,
    /// Whether a previous leader left the cluster in Raft's joint configuration, halfway through a membership change.
    pub is_joint: bool,
}

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Complete the pending joint configuration.
    FinishJoint,
    /// Add a machine as a learner.
    AddLearner {
        /// The machine's name.
        name: String,
        /// The machine's public identity key.
        key: String,
    },
    /// Transfer leadership before the leader is removed.
    TransferLeadership {
        /// The new leader's member ID.
        to: u64,
    },
    /// Make exactly these existing members the voters. Other former voters leave the membership.
    SetVoters {
        /// The new voters' member IDs.
        voters: BTreeSet<u64>,
        /// The names of the promoted machines.
        enter: Vec<String>,
        /// The names of the removed voters.
        leave: Vec<String>,
    },
    /// Remove a learner.
    RemoveLearner {
        /// The learner's member ID.
        member: u64,
    },
}

/// Timeouts for membership changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoterTimeouts {
    /// The downtime after which a voter is replaced. Servers take up to five minutes to boot, longer with much memory;
    /// meanwhile a three-voter cluster tolerates no further failure.
    pub max_downtime: Duration,
    /// The downtime after which a cordoned voter, which is under planned maintenance, is replaced.
    pub max_cordoned_downtime: Duration,
    /// How long the cluster must be stable before a healthy voter is swapped for another machine, which is never
    /// urgent.
    pub stable_period: Duration,
    /// The grace period for a new learner, which restarts its daemon and is briefly unreachable.
    pub learner_grace: Duration,
}

impl Default for VoterTimeouts {
    fn default() -> Self {
        Self {
            max_downtime: Duration::from_secs(600),
            max_cordoned_downtime: Duration::from_secs(3600),
            stable_period: Duration::from_secs(600),
            learner_grace: Duration::from_secs(120),
        }
    }
}

/// The default maximum number of voters. Five tolerate two simultaneous failures, and more would slow every write.
const MAX_VOTERS: usize = 5;

/// Chooses the Raft voters during one leadership term, and tracks each machine's availability for that purpose.
#[derive(Debug, Clone)]
pub struct VoterSelector {
    timeouts: VoterTimeouts,
    /// The time from a node's last heartbeat until its pods are evicted. A voter is never replaced sooner.
    eviction_delay: Duration,
    /// The maximum number of voters.
    max_voters: usize,
    /// The size of the stored objects.
    store_bytes: u64,
    /// Each machine's availability, by identity key.
    availability: BTreeMap<String, Availability>,
}

#[derive(Debug, Clone, Copy)]
struct Availability {
    is_available: bool,
    since: Duration,
}

impl VoterSelector {
    /// Creates a selector with no history. `max_voters` overrides the default maximum number of voters.
    #[must_use]
    pub fn new(timeouts: VoterTimeouts, max_voters: Option<usize>) -> Self {
        let max_voters = max_voters.unwrap_or(MAX_VOTERS).max(1);
        Self {
            timeouts,
            eviction_delay: Duration::ZERO,
            max_voters,
            store_bytes: 0,
            availability: BTreeMap::new(),
        }
    }

    /// Sets the cluster's [eviction delay](crate::machines::node_health::eviction_delay), the lower bound of
    /// [`VoterTimeouts::max_downtime`].
    pub fn set_eviction_delay(&mut self, delay: Duration) {
        self.eviction_delay = delay;
    }

    /// Sets the size of the store, which a learner or witness must have the memory for.
    pub fn set_store_bytes(&mut self, bytes: u64) {
        self.store_bytes = bytes;
    }

    /// Updates availability and returns the next change. The previous change must have completed or failed.
    pub fn reconcile(
        &mut self,
        members: &Members,
        machines: &[VoterCandidate],
        now: Duration,
    ) -> Option<Change> {
        let participants = self.build_participants(members, machines, now);
        if members.is_joint {
            return Some(Change::FinishJoint);
        }
        let away = self.timeouts.max_downtime.max(self.eviction_delay);
        Selection {
            participants: &participants,
            max_voters: self.max_voters,
            store_bytes: self.store_bytes,
            timeouts: VoterTimeouts { max_downtime: away, ..self.timeouts },
        }
        .plan_next_change()
    }

    /// Joins the Raft members with the machines, and notes how long each has been in its current availability state.
    fn build_participants(
        &mut self,
        members: &Members,
        machines: &[VoterCandidate],
        now: Duration,
    ) -> Vec<Participant> {
        let mut participants: Vec<Participant> =
            machines.iter().map(Participant::from_machine).collect();
        for (id, member) in &members.all {
            let existing =
                participants.iter_mut().find(|participant| participant.key == member.key);
            let participant = match existing {
                Some(participant) => participant,
                None => {
                    participants.push(Participant::without_machine(member));
                    let Some(participant) = participants.last_mut() else { continue };
                    participant
                }
            };
            participant.member = Some(*id);
            participant.votes = member.votes;
            participant.is_caught_up = member.follows || *id == members.leader;
            participant.is_leader = *id == members.leader;
        }
        let before = std::mem::take(&mut self.availability);
        for participant in &mut participants {
            let is_available = if participant.member.is_some() {
                participant.is_caught_up
            } else {
                participant.is_healthy
            };
            let unchanged = before
                .get(&participant.key)
                .copied()
                .filter(|unchanged| unchanged.is_available == is_available);
            let availability = unchanged.unwrap_or(Availability { is_available, since: now });
            participant.time_in_state = now.saturating_sub(availability.since);
            self.availability.insert(participant.key.clone(), availability);
        }
        if planted_bugs::active(Bug::LetAnybodyVote) {
            let may_vote = |voting: &VoterEligibility| {
                !matches!(voting, VoterEligibility::Denied | VoterEligibility::Expelled)
            };
            for participant in &mut participants {
                participant.voting =
                    participant.voting.filter(may_vote).or(Some(VoterEligibility::Allowed));
            }
        }
        participants
    }
}
