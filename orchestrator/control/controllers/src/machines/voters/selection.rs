//! Chooses which machines should be Raft voters (control-plane members), and the next single membership change that
//! leads towards that set.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::VoterEligibility;

use super::participant::Participant;
use super::{Change, VoterTimeouts};
use crate::planted_bugs::{self, Bug};

/// The minimum number of voters that tolerates a failure.
const MIN_FAULT_TOLERANT: usize = 3;

/// A deleted machine cannot return. The delay covers a founding voter that has not registered yet, and a new leader's
/// first contact.
const DELETED_TIMEOUT: Duration = Duration::from_secs(15);

/// A machine's rank in voter selection, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Preference {
    /// Preferred by an administrator.
    Preferred,
    /// A current voter.
    Voter,
    /// An eligible non-voter.
    Eligible,
    /// Eligible only as a last resort.
    Reserve,
    /// A current voter that has been demoted.
    Demoted,
}

/// The order in which machines become desired voters. The fields are in order of significance, and the smallest rank is
/// the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    preference: Preference,
    is_not_leader: bool,
    /// With a surplus of preferred machines, a rebooting voter must not be displaced by another.
    is_preferred_non_voter: bool,
    is_unavailable_voter: bool,
    /// The number of voters already chosen in the machine's zone.
    chosen_in_zone: usize,
    is_not_member: bool,
    memory_bytes: Reverse<i64>,
    name: &'a str,
}

impl<'a> Rank<'a> {
    fn new(preference: Preference, machine: &'a Participant, chosen_in_zone: usize) -> Self {
        Self {
            preference,
            is_not_leader: !machine.is_leader,
            is_preferred_non_voter: preference == Preference::Preferred && !machine.is_voter(),
            is_unavailable_voter: machine.is_voter() && !machine.is_caught_up,
            chosen_in_zone,
            is_not_member: machine.member.is_none(),
            memory_bytes: Reverse(machine.memory_bytes),
            name: &machine.name,
        }
    }
}

/// A snapshot of all members and machines.
pub(super) struct Selection<'a> {
    pub(super) participants: &'a [Participant],
    pub(super) max_voters: usize,
    pub(super) store_bytes: u64,
    pub(super) timeouts: VoterTimeouts,
}

type Voters<'a> = Vec<&'a Participant>;

impl<'a> Selection<'a> {
    /// The next change towards the desired voters.
    pub(super) fn plan_next_change(&self) -> Option<Change> {
        let current: Voters =
            self.participants.iter().filter(|machine| machine.is_voter()).collect();
        // No change is possible without a quorum, which a new leader may not have heard from yet.
        if fault_tolerance(&current) < 0 {
            return None;
        }
        if let Some(change) = self.remove_expelled(&current) {
            return Some(change);
        }
        if let Some(to) = failing_leader_successor(&current).or_else(|| witness_successor(&current))
        {
            return Some(Change::TransferLeadership { to });
        }
        let best = self.choose_voters();
        let desired = if let Some(next) = hand_over(&current, &best) {
            Some(next)
        } else if self.is_improvement(&current, &best) {
            Some(best)
        } else {
            self.improve_zone_spread(&current)
        };
        match desired {
            Some(desired) => self.step_towards(&current, &desired),
            None => self.reconcile_learners(&current),
        }
    }

    /// Gives the only voter its learner, and then removes the other learners.
    fn reconcile_learners(&self, voters: &Voters<'_>) -> Option<Change> {
        let kept = self.choose_learner(voters);
        if let Some(machine) = kept.filter(|machine| machine.member.is_none()) {
            let (name, key) = (machine.name.clone(), machine.key.clone());
            return Some(Change::AddLearner { name, key });
        }
        self.find_unneeded_learner(voters, kept).map(|member| Change::RemoveLearner { member })
    }

    /// Chooses the machine that keeps a copy of the only voter's store. A learner that is down stays until another
    /// machine can replace it, because a removed one erases its copy.
    fn choose_learner(&self, voters: &Voters<'_>) -> Option<&'a Participant> {
        if voters.len() != 1 || self.max_voters == 1 {
            return None;
        }
        let candidates = self.participants.iter().filter(|machine| {
            let is_eligible = machine.voting.is_some() && !machine.is_denied_or_expelled();
            let is_available = machine.member.is_some() || machine.is_healthy;
            is_eligible
                && is_available
                && !machine.is_voter()
                && !machine.is_witness
                && machine.can_hold(self.store_bytes)
        });
        candidates.min_by_key(|machine| {
            let is_gone = machine.member.is_some() && self.has_timed_out(machine);
            (is_gone, machine.member.is_none(), !machine.is_caught_up, &machine.name)
        })
    }

    /// An expelled member receives every write, so it leaves before any replacement, if the others have a quorum.
    fn remove_expelled(&self, voters: &Voters<'_>) -> Option<Change> {
        if let Some(member) = self
            .participants
            .iter()
            .filter(|machine| machine.is_expelled() && !machine.votes)
            .find_map(|machine| machine.member)
        {
            return Some(Change::RemoveLearner { member });
        }
        let remaining: Voters =
            voters.iter().copied().filter(|voter| !voter.is_expelled()).collect();
        if remaining.len() == voters.len() || fault_tolerance(&remaining) < 0 {
            return None;
        }
        self.step_towards(voters, &remaining)
    }

    /// Returns how much a machine is preferred as a voter; `None` if it is ineligible or unavailable.
    fn compute_preference(&self, machine: &Participant) -> Option<Preference> {
        if machine.is_leaving {
            return None;
        }
        let default = if machine.is_voter() {
            if self.has_timed_out(machine) {
                return None;
            }
            Preference::Voter
        } else {
            let is_too_small = machine.is_witness && !machine.can_hold(self.store_bytes);
            if machine.voting.is_none() || is_too_small || !self.can_promote(machine) {
                return None;
            }
            Preference::Eligible
        };
        match machine.voting {
            None | Some(VoterEligibility::Allowed) => Some(default),
            Some(VoterEligibility::Preferred) => Some(Preference::Preferred),
            Some(VoterEligibility::Reserve) => Some(Preference::Reserve),
            Some(VoterEligibility::Denied) => machine.is_voter().then_some(Preference::Demoted),
            Some(VoterEligibility::Expelled) => None,
        }
    }

    /// Whether a voter has been down for too long.
    fn has_timed_out(&self, voter: &Participant) -> bool {
        let timeout = if planted_bugs::active(Bug::ReplaceWhoReboots) {
            Duration::from_secs(5)
        } else if !voter.has_machine {
            DELETED_TIMEOUT
        } else if voter.cordoned {
            self.timeouts.max_cordoned_downtime
        } else {
            self.timeouts.max_downtime
        };
        !voter.is_caught_up && voter.time_in_state >= timeout
    }

    /// Whether a non-voter could be promoted. A learner gets time to catch up.
    fn can_promote(&self, machine: &Participant) -> bool {
        match machine.member {
            None => machine.is_healthy,
            Some(_) if machine.is_caught_up => true,
            Some(_) if machine.is_healthy => machine.time_in_state < self.timeouts.max_downtime,
            Some(_) => machine.time_in_state < self.timeouts.learner_grace,
        }
    }

    /// Selects the desired voters one at a time, because each choice makes its zone less attractive.
    fn choose_voters(&self) -> Voters<'a> {
        let mut candidates: Vec<(Preference, &Participant)> = self
            .participants
            .iter()
            .filter_map(|machine| Some((self.compute_preference(machine)?, machine)))
            .collect();
        let has_others = candidates.iter().any(|(_, machine)| !machine.is_witness);
        if has_others && candidates.len().min(self.max_voters) < MIN_FAULT_TOLERANT {
            candidates.retain(|(_, machine)| !machine.is_witness);
        }
        let count = self.choose_voter_count(&candidates);
        let mut chosen = Voters::new();
        let mut chosen_by_zone: BTreeMap<&str, usize> = BTreeMap::new();
        while chosen.len() < count {
            let best = candidates.iter().enumerate().min_by_key(|&(_, &(preference, machine))| {
                let chosen_in_zone =
                    chosen_by_zone.get(machine.zone.as_str()).copied().unwrap_or_default();
                Rank::new(preference, machine, chosen_in_zone)
            });
            let Some((index, _)) = best else { break };
            let (_, machine) = candidates.swap_remove(index);
            *chosen_by_zone.entry(&machine.zone).or_default() += 1;
            chosen.push(machine);
        }
        chosen
    }

    /// The desired number of voters. Unavailable voters maintain the current number but do not increase it.
    fn choose_voter_count(&self, candidates: &[(Preference, &Participant)]) -> usize {
        let regular =
            || candidates.iter().filter(|(preference, _)| *preference < Preference::Reserve);
        let available =
            regular().filter(|(_, machine)| !machine.is_voter() || machine.is_caught_up).count();
        let current = self.participants.iter().filter(|machine| machine.is_voter()).count();
        let maintained = round_down_to_odd(regular().count(), self.max_voters).min(current);
        // Reserve and demoted machines count only towards this minimum.
        let minimum = candidates.len().min(MIN_FAULT_TOLERANT).min(self.max_voters);
        round_down_to_odd(available, self.max_voters).max(maintained).max(minimum)
    }

    /// Whether to replace the current voters with the proposed ones: the new set tolerates more failures, or fixes
    /// another problem and tolerates at least one, or is smaller because an administrator has asked for that.
    fn is_improvement(&self, current: &Voters<'_>, proposed: &Voters<'_>) -> bool {
        let tolerance = fault_tolerance(proposed);
        let must_leave = |voter: &Participant| voter.is_expelled() || voter.is_leaving;
        let is_requested = current.len() > self.max_voters
            || current.iter().any(|voter| must_leave(voter) && !contains(proposed, voter));
        tolerance > fault_tolerance(current)
            || (tolerance >= 1 && self.fixes_violation(current, proposed))
            || (tolerance >= 0 && is_requested)
    }

    /// Whether the current voters violate a size or preference rule that the proposed voters would satisfy.
    fn fixes_violation(&self, current: &Voters<'_>, proposed: &Voters<'_>) -> bool {
        let too_many = current.len() > self.max_voters
            || (current.len() > 2 && current.len().is_multiple_of(2));
        let mut leaving = current.iter().filter(|voter| !contains(proposed, voter));
        let adds_preferred = proposed.iter().any(|machine| {
            machine.voting == Some(VoterEligibility::Preferred) && !machine.is_voter()
        });
        let should_leave = |voter: &&Participant| match voter.voting {
            Some(
                VoterEligibility::Reserve | VoterEligibility::Denied | VoterEligibility::Expelled,
            ) => true,
            Some(VoterEligibility::Allowed) | None => adds_preferred,
            Some(VoterEligibility::Preferred) => false,
        };
        too_many || leaving.any(should_leave)
    }

    /// The voters after one swap that improves zone spread. Only applies to a stable cluster.
    fn improve_zone_spread(&self, current: &Voters<'a>) -> Option<Voters<'a>> {
        if current.len() < MIN_FAULT_TOLERANT || !self.is_stable(current) {
            return None;
        }
        let candidates = self.list_swap_candidates();
        let replaceable = || {
            current.iter().filter(|voter| self.compute_preference(voter) == Some(Preference::Voter))
        };
        let swaps = candidates.iter().flat_map(|joining| {
            replaceable().map(|leaving| {
                let staying = current.iter().copied().filter(|voter| voter.key != leaving.key);
                let proposed: Voters = staying.chain([*joining]).collect();
                let cost =
                    (zone_concentration(&proposed), leaving.is_leader, joining.member.is_none());
                ((cost, &joining.name, &leaving.name), proposed)
            })
        });
        let (_, best) = swaps.min_by_key(|(rank, _)| *rank)?;
        (zone_concentration(&best) < zone_concentration(current)).then_some(best)
    }

    /// Returns the best eligible non-voter of each zone, among the learners and the machines that have been healthy for
    /// a while.
    fn list_swap_candidates(&self) -> Voters<'a> {
        let mut candidates: Voters = self
            .participants
            .iter()
            .filter(|machine| {
                !machine.is_voter()
                    && self.compute_preference(machine) == Some(Preference::Eligible)
            })
            .filter(|machine| machine.member.is_some() || self.is_steady(machine))
            .collect();
        candidates.sort_by_key(|machine| {
            (&machine.zone, machine.member.is_none(), Reverse(machine.memory_bytes), &machine.name)
        });
        candidates.dedup_by_key(|machine| &machine.zone);
        candidates
    }

    fn is_stable(&self, voters: &Voters<'_>) -> bool {
        voters.iter().all(|voter| voter.is_caught_up && (voter.is_leader || self.is_steady(voter)))
    }

    fn is_steady(&self, machine: &Participant) -> bool {
        machine.time_in_state >= self.timeouts.stable_period
    }

    /// Returns the next change from the current voters to the desired ones: add the missing learners, wait for them to
    /// catch up (`None`), move leadership off a leader that is leaving, then switch the voters.
    fn step_towards(&self, current: &Voters<'_>, desired: &Voters<'_>) -> Option<Change> {
        if let Some(next) = desired.iter().find(|machine| machine.member.is_none()) {
            return Some(Change::AddLearner { name: next.name.clone(), key: next.key.clone() });
        }
        let has_lagging_learner =
            desired.iter().any(|member| !member.votes && !member.is_caught_up);
        if has_lagging_learner && !planted_bugs::active(Bug::ElectWhoLags) {
            return None;
        }
        let keeps_leader = desired.iter().any(|member| member.is_leader);
        let followers = desired
            .iter()
            .filter(|member| member.is_voter() && member.is_caught_up && !member.is_leader);
        if !keeps_leader
            && let Some(successor) = followers.min_by_key(|voter| (voter.failing, voter.is_witness))
            && let Some(to) = successor.member
        {
            return Some(Change::TransferLeadership { to });
        }
        Some(Change::SetVoters {
            voters: desired.iter().filter_map(|voter| voter.member).collect(),
            enter: list_difference(desired, current),
            leave: list_difference(current, desired),
        })
    }

    /// The member ID of a learner to remove, other than `kept`. A learner that is eligible to vote stays until the
    /// cluster is stable.
    fn find_unneeded_learner(
        &self,
        voters: &Voters<'_>,
        kept: Option<&Participant>,
    ) -> Option<u64> {
        let is_stable = self.is_stable(voters);
        let is_unneeded = |learner: &&Participant| {
            let may_vote = learner.voting.is_some() && !learner.is_denied_or_expelled();
            !may_vote
                || !self.can_promote(learner)
                || (is_stable && learner.is_caught_up && self.is_steady(learner))
        };
        let learners =
            self.participants.iter().filter(|machine| machine.member.is_some() && !machine.votes);
        let mut others = learners.filter(|machine| kept.is_none_or(|kept| kept.key != machine.key));
        others.find(is_unneeded)?.member
    }
}

/// Returns the next voters on the way from a demoted voter or a witness to its only successor, if there are too few machines for
/// three voters. The successor first becomes the second voter, so that it can be made the leader.
fn hand_over<'a>(current: &Voters<'a>, best: &Voters<'a>) -> Option<Voters<'a>> {
    if best.len() >= MIN_FAULT_TOLERANT {
        return None;
    }
    let should_leave = |machine: &Participant| machine.is_asked_to_leave() || machine.is_witness;
    let mut successors = best.iter().copied().filter(|machine| !should_leave(machine));
    match current[..] {
        [only] if should_leave(only) => Some(vec![only, successors.next()?]),
        [first, second] if should_leave(first) || should_leave(second) => {
            Some(vec![successors.find(|machine| machine.is_voter() && machine.is_caught_up)?])
        }
        _ => None,
    }
}

/// The successor of a leader whose disk is failing. A leadership transfer needs no replacement voter.
fn failing_leader_successor(voters: &Voters<'_>) -> Option<u64> {
    if !voters.iter().any(|voter| voter.is_leader && voter.failing) {
        return None;
    }
    let able = voters.iter().filter(|voter| voter.is_caught_up && !voter.is_denied_or_expelled());
    able.min_by_key(|voter| voter.is_witness)?.member
}

/// The successor of a leader that is a witness. A voter that must leave, or whose disk is failing, would hand back.
fn witness_successor(voters: &Voters<'_>) -> Option<u64> {
    if !voters.iter().any(|voter| voter.is_leader && voter.is_witness) {
        return None;
    }
    let mut others = voters.iter().filter(|voter| voter.is_caught_up && !voter.is_witness);
    others.find(|voter| !voter.is_asked_to_leave() && !voter.is_expelled())?.member
}

/// The largest odd voter count for this many machines. Two machines both vote, since a single voter would hold the only
/// copy of the store.
fn round_down_to_odd(machines: usize, max_voters: usize) -> usize {
    match machines.min(max_voters) {
        few @ 0..=2 => few,
        many if many.is_multiple_of(2) => many - 1,
        many => many,
    }
}

/// The number of further failures that the quorum tolerates. Future voters count as available, since they are promoted
/// only once caught up.
fn fault_tolerance(voters: &Voters<'_>) -> i64 {
    let available = voters.iter().filter(|voter| voter.is_caught_up || !voter.votes).count();
    let majority = voters.len() / 2 + 1;
    i64::try_from(available).unwrap_or(i64::MAX).saturating_sub_unsigned(majority as u64)
}

/// The zone concentration of the voters; lower is better.
fn zone_concentration(voters: &Voters<'_>) -> usize {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for voter in voters {
        *zones.entry(&voter.zone).or_default() += 1;
    }
    zones.values().map(|count| count * count).sum()
}

fn contains(voters: &Voters<'_>, machine: &Participant) -> bool {
    voters.iter().any(|voter| voter.key == machine.key)
}

/// The sorted names of the voters that are in `voters` but not in `excluded`.
fn list_difference(voters: &Voters<'_>, excluded: &Voters<'_>) -> Vec<String> {
    let names: BTreeSet<&String> =
        voters.iter().filter(|voter| !contains(excluded, voter)).map(|voter| &voter.name).collect();
    names.into_iter().cloned().collect()
}
