//! Who votes in the store: from its members as their leader knows them, the machines there are and the time, at most one next change
//! of the membership.
//!
//! ```text
//!   members of the store ──┐
//!   Machines and Nodes ────┼──► Council::look ──► who should vote? ──► one step towards that, or none ──► podium_lead
//!   who is heard ──────────┘       remembers since when each is here or away
//! ```
//!
//! A seat changes hands in three steps: a machine gets the log, it catches up, and then one change lets it vote and takes the vote
//! from another. That change is a joint one, in which the voters before and after must agree, so there are never four of three.
//!
//! # Rules
//!
//! - Three vote, and five from five machines on that may; fewer if it is said so. A cluster that was founded by one stays with one
//!   until there are three. Two vote only where two have founded the cluster, or where a third was expelled and nobody can take its seat.
//! - Who may vote stands in the Machine's `spec.voting`, which no node writes. A voter about which nothing is said stays one.
//! - A change must let more machines die than before, or at least one. So a voter that has to leave stays until there is somebody for
//!   its seat; only one that is expelled does not.
//! - A voter that is away for [`VoterTimeouts::away`] has lost its seat, if there is somebody for it; one that is cordoned, for
//!   [`VoterTimeouts::maintenance`]. Who comes back finds the seat taken: nobody who sits well gets up for another.
//! - Voters are spread over zones, as far as that is possible: when a seat is given, and when all has been well for
//!   [`VoterTimeouts::steady`].
//! - A machine whose disk is failing is as one that shall not vote, and lets another lead at once.
//! - A leader does not take its own vote: another leads first.
//!
//! A council lives as long as a term. A new leader counts anew for how long somebody is away.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::VoterEligibility;

mod candidate;
mod selection;
#[cfg(test)]
mod tests;

pub use candidate::{VoterCandidate, contenders, corrections};

use crate::planted_bugs::{self, Bug};
use selection::{Participant, Selection};

/// A member of the store, as its leader knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its public identity key, as Machines have it.
    pub key: String,
    /// Whether it votes.
    pub votes: bool,
    /// Whether it answers the leader, and holds nearly all that the leader has.
    pub follows: bool,
}

/// All who get the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    /// Which of them leads.
    pub leader: u64,
    /// By their ids in the store.
    pub all: BTreeMap<u64, Member>,
    /// An earlier leader has left a change half-way: two sets of voters must agree.
    pub unsettled: bool,
}

/// What is to be done next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// End the change that was left half-way.
    Settle,
    /// Give this machine the log, without a vote.
    Learn {
        /// What it is called.
        name: String,
        /// Its public identity key, as its Machine has it.
        key: String,
    },
    /// Have another lead before the leader loses its vote.
    HandOver {
        /// Who is to lead.
        to: u64,
    },
    /// Let exactly these vote; all of them have the log. Who has voted and is not among them is no member any more.
    Elect {
        /// Their ids.
        voters: BTreeSet<u64>,
        /// The names of those who get a vote.
        enter: Vec<String>,
        /// The names of those who lose it.
        leave: Vec<String>,
    },
    /// Give a member without a vote the log no longer.
    Dismiss {
        /// Which.
        member: u64,
    },
}

/// How long the cluster waits for machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoterTimeouts {
    /// A voter that was away for so long has lost its seat. Servers take up to five minutes to boot, and those with much memory more;
    /// while one is away, three voters bear no death.
    pub away: Duration,
    /// The same for one that is cordoned: somebody works on it, and knows.
    pub maintenance: Duration,
    /// Nobody has to be moved in a hurry who sits well. What has been so for as long is no accident.
    pub steady: Duration,
    /// Whoever is told to take the log starts its program anew, and is not heard for a while.
    pub entering: Duration,
}

impl Default for VoterTimeouts {
    fn default() -> Self {
        Self {
            away: Duration::from_secs(600),
            maintenance: Duration::from_secs(3600),
            steady: Duration::from_secs(600),
            entering: Duration::from_secs(120),
        }
    }
}

/// More voters make every write slower and bear no more than two deaths at a time that a careful operator would not.
const MOST: usize = 5;

/// What the leader of one term knows of the attendance of machines, and decides by.
#[derive(Debug, Clone)]
pub struct VoterSelector {
    patience: VoterTimeouts,
    /// No voter loses its seat sooner than its pods.
    eviction_delay: Duration,
    /// The most voters.
    most: usize,
    /// By identity key.
    attendance: BTreeMap<String, Presence>,
}

#[derive(Debug, Clone, Copy)]
struct Presence {
    here: bool,
    since: Duration,
}

impl VoterSelector {
    /// One that has seen nobody. `most`: there shall not be more voters; the usual number if nothing is said.
    #[must_use]
    pub fn new(patience: VoterTimeouts, most: Option<usize>) -> Self {
        let most = most.unwrap_or(MOST).max(1);
        Self { patience, eviction_delay: Duration::ZERO, most, attendance: BTreeMap::new() }
    }

    /// Sets the cluster's [eviction delay](crate::node_health::eviction_delay), the lower bound of [`VoterTimeouts::away`].
    pub fn set_eviction_delay(&mut self, delay: Duration) {
        self.eviction_delay = delay;
    }

    /// Looks who is there, and says what to do. What it said before has been done by now, or failed.
    pub fn look(
        &mut self,
        members: &Members,
        machines: &[VoterCandidate],
        now: Duration,
    ) -> Option<Change> {
        let people = self.people(members, machines, now);
        if members.unsettled {
            return Some(Change::Settle);
        }
        let away = self.patience.away.max(self.eviction_delay);
        Selection {
            people: &people,
            most: self.most,
            patience: VoterTimeouts { away, ..self.patience },
        }
        .next()
    }

    /// Everybody who is a member or a machine, with how long they have been here or away.
    fn people(
        &mut self,
        members: &Members,
        machines: &[VoterCandidate],
        now: Duration,
    ) -> Vec<Participant> {
        let mut people: Vec<Participant> = machines.iter().map(Participant::of).collect();
        for (id, member) in &members.all {
            let known = people.iter_mut().find(|it| it.key == member.key);
            let person = match known {
                Some(person) => person,
                None => {
                    people.push(Participant::stranger(member));
                    let Some(person) = people.last_mut() else { continue };
                    person
                }
            };
            person.member = Some(*id);
            person.votes = member.votes;
            person.follows = member.follows || *id == members.leader;
            person.leads = *id == members.leader;
        }
        let before = std::mem::take(&mut self.attendance);
        for person in &mut people {
            let here = if person.member.is_some() { person.follows } else { person.fit };
            let known = before.get(&person.key).copied().filter(|known| known.here == here);
            let attendance = known.unwrap_or(Presence { here, since: now });
            person.span = now.saturating_sub(attendance.since);
            self.attendance.insert(person.key.clone(), attendance);
        }
        if planted_bugs::active(Bug::LetAnybodyVote) {
            let may = |it: &VoterEligibility| {
                !matches!(it, VoterEligibility::Denied | VoterEligibility::Expelled)
            };
            for person in &mut people {
                person.voting = person.voting.filter(may).or(Some(VoterEligibility::Allowed));
            }
        }
        people
    }
}
