//! A machine or Raft member as voter selection sees it.

use std::time::Duration;

use podium_limits::sizing::STORE_FIT_PERCENT;
use podium_types::VoterEligibility;

use super::{Member, VoterCandidate};

/// An input to voter selection: a machine, a Raft member, or both.
#[derive(Debug, Clone)]
pub(super) struct Participant {
    pub(super) name: String,
    pub(super) key: String,
    pub(super) voting: Option<VoterEligibility>,
    pub(super) is_leaving: bool,
    pub(super) zone: String,
    pub(super) is_healthy: bool,
    pub(super) cordoned: bool,
    pub(super) failing: bool,
    pub(super) memory_bytes: i64,
    store_capacity_bytes: u64,
    pub(super) is_witness: bool,
    pub(super) has_machine: bool,
    /// The Raft member ID, for a voter or learner.
    pub(super) member: Option<u64>,
    pub(super) votes: bool,
    pub(super) is_caught_up: bool,
    pub(super) is_leader: bool,
    /// The time since a member last started or stopped keeping up with the leader, or since a machine's health last
    /// changed.
    pub(super) time_in_state: Duration,
}

impl Participant {
    pub(super) fn from_machine(machine: &VoterCandidate) -> Self {
        Self {
            name: machine.name.clone(),
            key: machine.key.clone(),
            voting: match machine.voting {
                Some(VoterEligibility::Expelled) => Some(VoterEligibility::Expelled),
                _ if machine.failing => Some(VoterEligibility::Denied),
                voting => voting,
            },
            is_leaving: machine.is_leaving,
            zone: machine.zone.clone(),
            is_healthy: machine.is_healthy,
            cordoned: machine.cordoned,
            failing: machine.failing,
            memory_bytes: machine.memory_bytes,
            store_capacity_bytes: machine.store_capacity_bytes,
            is_witness: machine.is_witness,
            has_machine: true,
            member: None,
            votes: false,
            is_caught_up: false,
            is_leader: false,
            time_in_state: Duration::ZERO,
        }
    }

    /// Creates the participant for a Raft member whose Machine does not exist yet or was deleted.
    pub(super) fn without_machine(member: &Member) -> Self {
        let participant = Self::from_machine(&VoterCandidate {
            name: format!("key {}", member.key),
            key: member.key.clone(),
            voting: None,
            is_leaving: false,
            zone: String::new(),
            is_healthy: false,
            cordoned: false,
            failing: false,
            memory_bytes: 0,
            store_capacity_bytes: 0,
            is_witness: false,
        });
        Self { has_machine: false, ..participant }
    }

    pub(super) fn is_voter(&self) -> bool {
        self.votes && self.member.is_some()
    }

    /// Whether the machine has the memory for a store of this size. A member may fill more of it than a new one, so that
    /// a store near the limit is not copied again and again.
    pub(super) fn can_hold(&self, store_bytes: u64) -> bool {
        let percent = if self.member.is_some() { 100 } else { STORE_FIT_PERCENT };
        store_bytes.saturating_mul(100) < self.store_capacity_bytes.saturating_mul(percent)
    }

    pub(super) fn is_expelled(&self) -> bool {
        self.voting == Some(VoterEligibility::Expelled)
    }

    pub(super) fn is_asked_to_leave(&self) -> bool {
        matches!(self.voting, Some(VoterEligibility::Denied | VoterEligibility::Reserve))
    }

    pub(super) fn is_denied_or_expelled(&self) -> bool {
        matches!(self.voting, Some(VoterEligibility::Denied | VoterEligibility::Expelled))
    }
}
