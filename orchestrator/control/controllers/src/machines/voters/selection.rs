//! Chooses which machines should be Raft voters (control-plane members), and the next single membership change that leads towards that set.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::VoterEligibility;

use super::{Change, Member, VoterCandidate, VoterTimeouts};
use crate::planted_bugs::{self, Bug};

/// The minimum number of voters that tolerates a failure.
const MIN_FAULT_TOLERANT: usize = 3;

/// A deleted machine cannot return. The delay covers a founding voter that has not registered yet, and a new leader's first contact.
const DELETED_TIMEOUT: Duration = Duration::from_secs(15);

/// An input to voter selection: a machine, a Raft member, or both.
#[derive(Debug, Clone)]
pub(super) struct Participant {
    pub(super) name: String,
    pub(super) key: String,
    pub(super) voting: Option<VoterEligibility>,
    zone: String,
    pub(super) fit: bool,
    cordoned: bool,
    failing: bool,
    memory_bytes: i64,
    has_machine: bool,
    /// The Raft member ID, for a voter or learner.
    pub(super) member: Option<u64>,
    pub(super) votes: bool,
    pub(super) follows: bool,
    pub(super) leads: bool,
    /// The time since a member last started or stopped keeping up with the leader, or since a machine's health last changed.
    pub(super) span: Duration,
}

impl Participant {
    pub(super) fn of(machine: &VoterCandidate) -> Self {
        Self {
            name: machine.name.clone(),
            key: machine.key.clone(),
            voting: match machine.voting {
                Some(VoterEligibility::Expelled) => Some(VoterEligibility::Expelled),
                _ if machine.failing => Some(VoterEligibility::Denied),
                voting => voting,
            },
            zone: machine.zone.clone(),
            fit: machine.fit,
            cordoned: machine.cordoned,
            failing: machine.failing,
            memory_bytes: machine.memory_bytes,
            has_machine: true,
            member: None,
            votes: false,
            follows: false,
            leads: false,
            span: Duration::ZERO,
        }
    }

    /// Creates the participant for a Raft member whose Machine does not exist yet or was deleted.
    pub(super) fn without_machine(member: &Member) -> Self {
        let participant = Self::of(&VoterCandidate {
            name: format!("key {}", member.key),
            key: member.key.clone(),
            voting: None,
            zone: String::new(),
            fit: false,
            cordoned: false,
            failing: false,
            memory_bytes: 0,
        });
        Self { has_machine: false, ..participant }
    }

    fn is_voter(&self) -> bool {
        self.votes && self.member.is_some()
    }
}

/// A machine's rank in voter selection, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Preference {
    /// Preferred by an administrator.
    Preferred,
    /// A current voter.
    Seated,
    /// An eligible non-voter.
    Able,
    /// Eligible only as a last resort.
    Reserve,
    /// A current voter that has been demoted.
    Unwanted,
}

/// A snapshot of all members and machines.
pub(super) struct Selection<'a> {
    pub(super) people: &'a [Participant],
    pub(super) most: usize,
    pub(super) patience: VoterTimeouts,
}

type Voters<'a> = Vec<&'a Participant>;

impl<'a> Selection<'a> {
    /// The next change towards the desired voters.
    pub(super) fn next(&self) -> Option<Change> {
        let now: Voters = self.people.iter().filter(|it| it.is_voter()).collect();
        // No change is possible without a quorum, which a new leader may not have heard from yet.
        if fault_tolerance(&now) < 0 {
            return None;
        }
        if let Some(change) = self.remove_expelled(&now) {
            return Some(change);
        }
        if let Some(to) = failing_leader_successor(&now) {
            return Some(Change::TransferLeadership { to });
        }
        let best = self.choose();
        let goal = if self.is_better(&now, &best) { Some(best) } else { self.spread(&now) };
        match goal {
            Some(goal) => self.towards(&now, &goal),
            None => self.unneeded_learner(&now).map(|member| Change::RemoveLearner { member }),
        }
    }

    /// An expelled member receives every write, so it leaves before any replacement, if the others have a quorum.
    fn remove_expelled(&self, voters: &Voters<'_>) -> Option<Change> {
        let is_expelled =
            |machine: &Participant| machine.voting == Some(VoterEligibility::Expelled);
        if let Some(member) = self
            .people
            .iter()
            .filter(|machine| is_expelled(machine) && !machine.votes)
            .find_map(|machine| machine.member)
        {
            return Some(Change::RemoveLearner { member });
        }
        let remaining: Voters =
            voters.iter().copied().filter(|voter| !is_expelled(voter)).collect();
        if remaining.len() == voters.len() || fault_tolerance(&remaining) < 0 {
            return None;
        }
        self.towards(voters, &remaining)
    }

    /// A machine's rank; `None` if it is ineligible or unavailable.
    fn claim(&self, person: &Participant) -> Option<Preference> {
        let usual = if person.is_voter() {
            if self.has_left(person) {
                return None;
            }
            Preference::Seated
        } else {
            person.voting?;
            if !self.is_able(person) {
                return None;
            }
            Preference::Able
        };
        match person.voting {
            None | Some(VoterEligibility::Allowed) => Some(usual),
            Some(VoterEligibility::Preferred) => Some(Preference::Preferred),
            Some(VoterEligibility::Reserve) => Some(Preference::Reserve),
            Some(VoterEligibility::Denied) => person.is_voter().then_some(Preference::Unwanted),
            Some(VoterEligibility::Expelled) => None,
        }
    }

    /// Whether a voter has been down for too long.
    fn has_left(&self, voter: &Participant) -> bool {
        let patience = match voter.cordoned {
            _ if planted_bugs::active(Bug::ReplaceWhoReboots) => Duration::from_secs(5),
            _ if !voter.has_machine => DELETED_TIMEOUT,
            true => self.patience.maintenance,
            false => self.patience.away,
        };
        !voter.follows && voter.span >= patience
    }

    /// Whether a non-voter could be promoted. A learner gets time to catch up.
    fn is_able(&self, person: &Participant) -> bool {
        match person.member {
            None => person.fit,
            Some(_) if person.follows => true,
            Some(_) if person.fit => person.span < self.patience.away,
            Some(_) => person.span < self.patience.entering,
        }
    }

    /// Selects the desired voters.
    fn choose(&self) -> Voters<'a> {
        let claims = self.people.iter().filter_map(|it| Some((self.claim(it)?, it)));
        let mut left: Vec<(Preference, &Participant)> = claims.collect();
        let size = self.size(&left);
        let mut chosen = Voters::new();
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        while chosen.len() < size {
            let rank = |(claim, it): &(Preference, &'a Participant)| {
                let beside = zones.get(it.zone.as_str()).copied().unwrap_or_default();
                // With a surplus of preferred machines, a rebooting voter must not be displaced by another.
                let waits = *claim == Preference::Preferred && !it.is_voter();
                let away = it.is_voter() && !it.follows;
                let rest = (it.member.is_none(), Reverse(it.memory_bytes), &it.name);
                (*claim, !it.leads, waits, away, beside, rest)
            };
            let best =
                (0..left.len()).min_by(|one, other| rank(&left[*one]).cmp(&rank(&left[*other])));
            let Some(best) = best else { break };
            let (_, person) = left.swap_remove(best);
            *zones.entry(&person.zone).or_default() += 1;
            chosen.push(person);
        }
        chosen
    }

    /// The desired number of voters. Unavailable voters maintain the current number but do not increase it.
    fn size(&self, claims: &[(Preference, &Participant)]) -> usize {
        let welcome = || claims.iter().filter(|(claim, _)| *claim < Preference::Reserve);
        let here = welcome().filter(|(_, it)| !it.is_voter() || it.follows).count();
        let now = self.people.iter().filter(|it| it.is_voter()).count();
        let kept = odd(welcome().count(), self.most).min(now);
        odd(here, self.most).max(kept).max(claims.len().min(MIN_FAULT_TOLERANT).min(self.most))
    }

    /// Whether to replace the voters `now` with the voters `then`: the new set tolerates more failures, or fixes another problem and
    /// tolerates at least one.
    fn is_better(&self, now: &Voters<'_>, then: &Voters<'_>) -> bool {
        let leaves = |it: &&&Participant| !has(then, it);
        let (before, after) = (fault_tolerance(now), fault_tolerance(then));
        let expels =
            now.iter().filter(leaves).any(|it| it.voting == Some(VoterEligibility::Expelled));
        after > before || (after >= 1 && self.is_wrong(now, then)) || (after >= 0 && expels)
    }

    /// Whether the current voters violate a size or preference rule that the proposed voters `then` would satisfy.
    fn is_wrong(&self, now: &Voters<'_>, then: &Voters<'_>) -> bool {
        let too_many = now.len() > self.most || (now.len() > 2 && now.len().is_multiple_of(2));
        let mut leave = now.iter().filter(|it| !has(then, it));
        let prefers =
            then.iter().any(|it| it.voting == Some(VoterEligibility::Preferred) && !it.is_voter());
        let gives_way = |it: &&Participant| match it.voting {
            Some(
                VoterEligibility::Reserve | VoterEligibility::Denied | VoterEligibility::Expelled,
            ) => true,
            Some(VoterEligibility::Allowed) | None => prefers,
            Some(VoterEligibility::Preferred) => false,
        };
        too_many || leave.any(gives_way)
    }

    /// The voters after one swap that improves zone spread. Only applies to a stable cluster.
    fn spread(&self, now: &Voters<'a>) -> Option<Voters<'a>> {
        if now.len() < MIN_FAULT_TOLERANT || !self.is_stable(now) {
            return None;
        }
        let is_able =
            |it: &&Participant| !it.is_voter() && self.claim(it) == Some(Preference::Able);
        let mut able: Voters = self.people.iter().filter(is_able).collect();
        able.retain(|it| it.member.is_some() || it.span >= self.patience.steady);
        // One candidate per zone is enough.
        able.sort_by_key(|it| (&it.zone, it.member.is_none(), Reverse(it.memory_bytes), &it.name));
        able.dedup_by_key(|it| &it.zone);
        let seated = || now.iter().filter(|it| self.claim(it) == Some(Preference::Seated));
        let exchanges = able.iter().flat_map(|enters| {
            seated().map(|leaves| {
                let stay = now.iter().copied().filter(|it| it.key != leaves.key);
                let then: Voters = stay.chain([*enters]).collect();
                let rank = (zone_concentration(&then), leaves.leads, enters.member.is_none());
                ((rank, &enters.name, &leaves.name), then)
            })
        });
        let best = exchanges.min_by(|(one, _), (other, _)| one.cmp(other));
        best.map(|(_, then)| then).filter(|then| zone_concentration(then) < zone_concentration(now))
    }

    fn is_stable(&self, now: &Voters<'_>) -> bool {
        now.iter().all(|it| it.follows && (it.leads || it.span >= self.patience.steady))
    }

    /// One step from the current voters to the desired ones.
    fn towards(&self, now: &Voters<'_>, goal: &Voters<'_>) -> Option<Change> {
        if let Some(next) = goal.iter().find(|it| it.member.is_none()) {
            return Some(Change::AddLearner { name: next.name.clone(), key: next.key.clone() });
        }
        let waits = |it: &&&Participant| !it.votes && !it.follows;
        if goal.iter().any(|it| waits(&it)) && !planted_bugs::active(Bug::ElectWhoLags) {
            return None;
        }
        let stays = |it: &&&Participant| it.is_voter() && it.follows && !it.leads;
        let successor = goal.iter().filter(stays).min_by_key(|it| it.failing);
        let successor = successor.and_then(|it| it.member);
        match successor.filter(|_| !goal.iter().any(|it| it.leads)) {
            Some(to) => Some(Change::TransferLeadership { to }),
            None => Some(Change::SetVoters {
                voters: goal.iter().filter_map(|it| it.member).collect(),
                enter: names(goal, now),
                leave: names(now, goal),
            }),
        }
    }

    /// The member ID of a learner to remove. A learner that is eligible to vote is kept until the cluster is stable.
    fn unneeded_learner(&self, now: &Voters<'_>) -> Option<u64> {
        let calm = self.is_stable(now);
        let is_idle = |it: &&Participant| {
            let may = !matches!(
                it.voting,
                None | Some(VoterEligibility::Denied | VoterEligibility::Expelled)
            );
            !may || !self.is_able(it) || (calm && it.follows && it.span >= self.patience.steady)
        };
        let mut learners = self.people.iter().filter(|it| it.member.is_some() && !it.votes);
        learners.find(is_idle).and_then(|it| it.member)
    }
}

/// The successor of a leader whose disk is failing. A leadership transfer needs no replacement voter.
fn failing_leader_successor(voters: &Voters<'_>) -> Option<u64> {
    voters.iter().find(|it| it.leads && it.failing)?;
    let is_welcome = |it: &Participant| {
        !matches!(it.voting, Some(VoterEligibility::Denied | VoterEligibility::Expelled))
    };
    voters.iter().find(|it| it.follows && is_welcome(it))?.member
}

/// The largest odd voter count for this many machines. Two machines both vote, since a single voter would hold the only copy of the store.
fn odd(machines: usize, most: usize) -> usize {
    match machines.min(most) {
        few @ 0..=2 => few,
        many if many.is_multiple_of(2) => many - 1,
        many => many,
    }
}

/// The number of further failures that the quorum tolerates. Future voters count as available, since they are promoted only once caught up.
fn fault_tolerance(voters: &Voters<'_>) -> i64 {
    let here = voters.iter().filter(|it| it.follows || !it.votes).count();
    let majority = voters.len() / 2 + 1;
    i64::try_from(here).unwrap_or(i64::MAX).saturating_sub_unsigned(majority as u64)
}

/// The zone concentration of the voters; lower is better.
fn zone_concentration(voters: &Voters<'_>) -> usize {
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    voters.iter().for_each(|it| *zones.entry(&it.zone).or_default() += 1);
    zones.values().map(|count| count * count).sum()
}

fn has(voters: &Voters<'_>, person: &Participant) -> bool {
    voters.iter().any(|it| it.key == person.key)
}

/// The sorted names of the voters that are in `of` but not in `without`.
fn names(of: &Voters<'_>, without: &Voters<'_>) -> Vec<String> {
    let names: BTreeSet<&String> =
        of.iter().filter(|it| !has(without, it)).map(|it| &it.name).collect();
    names.into_iter().cloned().collect()
}
