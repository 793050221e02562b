//! Cluster bootstrap protocol (the counterpart of etcd's discovery bootstrap). Machines that share only a token agree on the set of initial
//! Raft members. There is no coordinator: each machine decides from the messages of the others.
//!
//! ```text
//!            all members choose the set and this machine has the lowest key: Accept
//!   Blank ───────────────────────────────────────────────────────────────► Accepted(set)
//!     │ ◄──────── Release: the set can never be complete ─────────────────────│  │
//!     │           proposal from the set's lowest key: Accept ─────────────────┘  │ all members have accepted
//!     ▼ an existing cluster is found: Join                                       ▼ the set: Initialise
//!   Worker                                                                     Member
//! ```
//!
//! A machine sends [`Hello`] to every authenticated peer, with its identity, its membership state, its reachable peers and its candidate
//! set. [`decide`] turns the received hellos into actions. Sessions, token authentication, the disk and the store are handled elsewhere.
//!
//! # Split-brain safety
//!
//! - A machine accepts at most one set, and announces it only once it is durable.
//! - A store is initialised only when every machine in the set has announced accepting exactly that set, or when one of them has announced
//!   being a member of its cluster, which implies the former.
//! - An acceptance is released only when a machine in the set has announced being a member or worker of another cluster. Such a machine
//!   never accepts again. The first machine of a set to reach that state cannot have accepted the set, because releasing it would have
//!   required an earlier one. So the set is never accepted by all and cannot have been initialised. Announced acceptances therefore remain
//!   safe to act on, however old they are.
//!
//! Two disjoint, partitioned groups that each have the expected size do form two clusters, which is undetectable. Both report the conflict
//! once the partition heals.

mod hello_order;
mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::planted_bugs::{Bug, active};

pub use hello_order::{HelloSequence, HelloTracker};
pub use report::{Quorum, conflict, quorum};

/// Machine identifier: the SHA-256 of its public identity key (SubjectPublicKeyInfo, DER).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// Hashes a DER-encoded public key.
    #[must_use]
    pub fn of(public_key: &[u8]) -> Self {
        Self(Sha256::digest(public_key).into())
    }
}

impl fmt::Display for Fingerprint {
    /// Prints the first bytes, enough to distinguish machines on a console.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take(4).try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// Random cluster identifier, generated with the initial member set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0 >> 96)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

/// A machine's self-reported identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineIdentity {
    /// The Raft member ID to use if the machine becomes a member.
    pub member: u64,
    /// Hostname.
    pub name: String,
    /// Public identity key (SubjectPublicKeyInfo, DER).
    pub public_key: Vec<u8>,
}

impl MachineIdentity {
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.public_key)
    }
}

/// The initial members of a cluster. A machine accepts the set as a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSet {
    pub cluster: ClusterId,
    pub machines: BTreeMap<Fingerprint, MachineIdentity>,
}

impl MemberSet {
    #[must_use]
    pub fn new(cluster: ClusterId, machines: impl IntoIterator<Item = MachineIdentity>) -> Self {
        let machines = machines.into_iter().map(|machine| (machine.fingerprint(), machine));
        Self { cluster, machines: machines.collect() }
    }

    /// Returns the machine with the lowest key, which proposes the set.
    #[must_use]
    pub fn proposer(&self) -> Option<Fingerprint> {
        self.machines.keys().next().copied()
    }
}

/// A machine's cluster membership state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapState {
    /// Not in a cluster yet.
    Blank {
        /// The durably accepted member set.
        accepted: Option<MemberSet>,
    },
    /// Holds a replica of the cluster's store.
    Member(ClusterId),
    /// In a cluster, without a store replica.
    Worker(ClusterId),
}

impl BootstrapState {
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        match self {
            Self::Blank { .. } => None,
            Self::Member(cluster) | Self::Worker(cluster) => Some(*cluster),
        }
    }

    fn is_free(&self) -> bool {
        matches!(self, Self::Blank { accepted: None })
    }
}

/// The status message that a machine periodically sends to its peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender.
    pub machine: MachineIdentity,
    /// Configured number of initial members, or 0 for a join-only machine.
    pub expect: u32,
    /// The sender's membership state.
    pub standing: BootstrapState,
    /// Names of the sender's reachable peers, by key.
    pub sees: BTreeMap<Fingerprint, String>,
    /// The sender's candidate member set, if it may bootstrap a cluster.
    pub choice: Option<BTreeSet<Fingerprint>>,
}

/// The response to a successful join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    pub cluster: ClusterId,
    /// The cluster's CA certificate, in PEM.
    pub authority_pem: String,
    /// The machine's pod CIDR, such as `10.244.3.0/24`.
    pub pods: String,
    /// Public keys of the voters, which serve all further requests.
    pub voters: Vec<Vec<u8>>,
}

/// The latest status message (hello) received from a peer.
#[derive(Clone, Debug)]
pub struct ReceivedHello {
    pub hello: Hello,
    /// Time of receipt, on the local monotonic clock.
    pub at: Duration,
}

/// All inputs to a bootstrap decision.
#[derive(Clone, Copy, Debug)]
pub struct DecisionInputs<'a> {
    /// This machine.
    pub me: &'a MachineIdentity,
    /// Expected number of initial members.
    pub expect: u32,
    /// An operator's override of the initial members, including this machine: see [`narrow`].
    pub only: Option<&'a BTreeSet<Fingerprint>>,
    /// This machine's persisted membership state.
    pub standing: &'a BootstrapState,
    /// The latest hello from each peer since the process started, by authenticated key.
    pub heard: &'a BTreeMap<Fingerprint, ReceivedHello>,
    /// The monotonic clock.
    pub now: Duration,
    /// Time without a hello after which a peer counts as unreachable.
    pub peer_timeout: Duration,
    /// Random cluster ID to use if this decision creates a cluster.
    pub fresh: ClusterId,
}

/// A bootstrap action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Persist this set as accepted, and only then announce it.
    Accept(MemberSet),
    /// Durably discard the accepted set, which can never be complete.
    Release,
    /// Propose the accepted set to this peer.
    Propose(Fingerprint),
    /// Initialise the store with exactly the accepted set.
    Initialise,
    /// Request to join an existing cluster.
    Join {
        cluster: ClusterId,
        /// Machines that can handle the join, in key order.
        through: Vec<Fingerprint>,
    },
}

/// The outcome of a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Idempotent actions to run in order.
    pub intents: Vec<Intent>,
    /// Reachable peers, for the next hello.
    pub sees: BTreeMap<Fingerprint, String>,
    /// Candidate member set, for the next hello.
    pub choice: Option<BTreeSet<Fingerprint>>,
    /// Console status line: the machines found, the machines missing and what bootstrap is waiting for.
    pub report: String,
}

/// The reason for rejecting a proposal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    #[error("this machine belongs to cluster {0}")]
    Belongs(ClusterId),
    #[error("this machine has already accepted the initial members of cluster {0}")]
    Accepted(ClusterId),
    #[error("this machine is not in the set of initial members")]
    NotInSet,
    #[error("this machine expects {expected} machines, but the proposed set has {proposed}")]
    Size {
        /// From this machine's config.
        expected: u32,
        proposed: usize,
    },
    /// An operator specified a different member set.
    #[error("an operator specified different initial members on this machine")]
    NotNamed,
    #[error("cluster {0} already exists, and this machine is joining it")]
    Formed(ClusterId),
    #[error("only the member with the lowest key may propose the initial members")]
    NotLowest,
    /// A member of the set is unreachable.
    #[error("this machine cannot reach the proposed member {0}")]
    Unseen(String),
    #[error(
        "machine {0} cannot be an initial voter: it is join-only or does not have the voter token (voterToken)"
    )]
    NoFounder(String),
    #[error("the proposal's identity for machine {0} differs from the one that machine reports")]
    Described(String),
}

/// Decides the next bootstrap actions. Call it on every hello and periodically.
#[must_use]
pub fn decide(situation: &DecisionInputs<'_>) -> Decision {
    let choice = situation.choice();
    let intents = match situation.standing {
        BootstrapState::Blank { accepted: None } => situation.free(choice.as_ref()),
        BootstrapState::Blank { accepted: Some(set) } => situation.accepted(set),
        BootstrapState::Member(_) | BootstrapState::Worker(_) => Vec::new(),
    };
    let report = report::of(situation, choice.as_ref());
    Decision { intents, sees: situation.sees(), choice, report }
}

/// Evaluates a peer's proposal. On `Ok`, the caller must persist the set, unless it already has, before replying. An error is sent to the
/// proposer.
pub fn evaluate_proposal(
    situation: &DecisionInputs<'_>,
    from: Fingerprint,
    proposed: &MemberSet,
) -> Result<(), RejectReason> {
    match situation.standing {
        BootstrapState::Blank { accepted: Some(accepted) } if accepted == proposed => return Ok(()),
        BootstrapState::Blank { accepted: Some(accepted) } => {
            return Err(RejectReason::Accepted(accepted.cluster));
        }
        BootstrapState::Member(cluster) | BootstrapState::Worker(cluster) => {
            return Err(RejectReason::Belongs(*cluster));
        }
        BootstrapState::Blank { accepted: None } => {}
    }
    let me = situation.me.fingerprint();
    match situation.only {
        Some(only) if !only.iter().eq(proposed.machines.keys()) => {
            return Err(RejectReason::NotNamed);
        }
        None if proposed.machines.len() != situation.expect as usize => {
            let (expected, proposed) = (situation.expect, proposed.machines.len());
            return Err(RejectReason::Size { expected, proposed });
        }
        Some(_) | None => {}
    }
    if proposed.proposer() != Some(from) || from == me {
        return Err(RejectReason::NotLowest);
    }
    if proposed.machines.get(&me) != Some(situation.me) {
        return Err(RejectReason::NotInSet);
    }
    for (key, machine) in proposed.machines.iter().filter(|(key, _)| **key != me) {
        let Some(heard) = situation.fresh_of(key) else {
            return Err(RejectReason::Unseen(machine.name.clone()));
        };
        if heard.hello.machine != *machine || machine.fingerprint() != *key {
            return Err(RejectReason::Described(machine.name.clone()));
        }
        if heard.hello.expect == 0 {
            return Err(RejectReason::NoFounder(machine.name.clone()));
        }
    }
    Ok(())
}

/// Validates an operator's request to bootstrap with exactly these machines, fewer than configured. On `Ok` they become
/// [`DecisionInputs::only`]. This is not an acceptance, so it is not persisted and a later request may differ. Bootstrap follows the usual
/// rules once all listed machines have received the request.
pub fn narrow(
    situation: &DecisionInputs<'_>,
    only: &BTreeSet<Fingerprint>,
) -> Result<(), RejectReason> {
    match situation.standing {
        BootstrapState::Member(cluster) | BootstrapState::Worker(cluster) => {
            Err(RejectReason::Belongs(*cluster))
        }
        BootstrapState::Blank { accepted: Some(set) } => Err(RejectReason::Accepted(set.cluster)),
        BootstrapState::Blank { accepted: None } if only.len() > situation.expect as usize => {
            Err(RejectReason::Size { expected: situation.expect, proposed: only.len() })
        }
        BootstrapState::Blank { accepted: None } if !only.contains(&situation.me.fingerprint()) => {
            Err(RejectReason::NotInSet)
        }
        BootstrapState::Blank { accepted: None } => match situation.clusters().keys().next() {
            Some(cluster) => Err(RejectReason::Formed(*cluster)),
            None => Ok(()),
        },
    }
}

impl<'a> DecisionInputs<'a> {
    /// Number of initial members.
    fn expected(&self) -> usize {
        self.only.map_or(self.expect as usize, BTreeSet::len)
    }

    fn is_fresh(&self, heard: &ReceivedHello) -> bool {
        self.now.saturating_sub(heard.at) <= self.peer_timeout
    }

    fn fresh_of(&self, key: &Fingerprint) -> Option<&'a ReceivedHello> {
        self.heard.get(key).filter(|heard| self.is_fresh(heard))
    }

    /// Returns the currently reachable peers.
    fn seen(&self) -> impl Iterator<Item = (Fingerprint, &'a Hello)> {
        let fresh = self.heard.iter().filter(|(_, heard)| self.is_fresh(heard));
        fresh.map(|(key, heard)| (*key, &heard.hello))
    }

    fn sees(&self) -> BTreeMap<Fingerprint, String> {
        self.seen().map(|(key, hello)| (key, hello.machine.name.clone())).collect()
    }

    /// Groups the reachable peers by cluster.
    fn clusters(&self) -> BTreeMap<ClusterId, Vec<Fingerprint>> {
        let mut clusters: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, hello) in self.seen() {
            if let Some(cluster) = hello.standing.cluster() {
                clusters.entry(cluster).or_default().push(key);
            }
        }
        clusters
    }

    /// Selects the store members, which can handle joins. Returns all peers if none is a member.
    fn hosts(&self, through: Vec<Fingerprint>) -> Vec<Fingerprint> {
        let keeps = |key: &Fingerprint| {
            let heard = self.heard.get(key);
            heard.is_some_and(|it| matches!(it.hello.standing, BootstrapState::Member(_)))
        };
        let hosts: Vec<_> = through.iter().copied().filter(keeps).collect();
        if hosts.is_empty() { through } else { hosts }
    }

    /// Returns the reachable peers that are eligible as initial members.
    fn eligible_peers(&self) -> impl Iterator<Item = (Fingerprint, &Hello)> {
        self.seen().filter(|(_, hello)| hello.expect > 0)
    }

    /// Returns the candidate set: the uncommitted machines with the lowest keys, which must include this one. Requires that this machine is
    /// uncommitted, sees no cluster or accepted set containing it, and sees enough machines with distinct names.
    fn choice(&self) -> Option<BTreeSet<Fingerprint>> {
        let me = self.me.fingerprint();
        let formed = self.seen().any(|(_, hello)| hello.standing.cluster().is_some());
        let forming = self.seen().any(|(_, hello)| {
            matches!(&hello.standing, BootstrapState::Blank { accepted: Some(set) } if set.machines.contains_key(&me))
        });
        if !self.standing.is_free() || formed || forming {
            return None;
        }
        let named = |key: &Fingerprint| self.only.is_none_or(|only| only.contains(key));
        let free =
            self.eligible_peers().filter(|(key, hello)| hello.standing.is_free() && named(key));
        let mut names: BTreeMap<Fingerprint, &str> =
            free.map(|(key, hello)| (key, hello.machine.name.as_str())).collect();
        names.insert(me, &self.me.name);
        let expect = self.expected();
        let lowest: BTreeMap<_, _> = names.into_iter().take(expect).collect();
        let distinct = lowest.values().collect::<BTreeSet<_>>().len();
        (lowest.contains_key(&me) && lowest.len() == expect && distinct == expect)
            .then(|| lowest.into_keys().collect())
    }

    fn free(&self, choice: Option<&BTreeSet<Fingerprint>>) -> Vec<Intent> {
        let mut clusters = self.clusters().into_iter();
        if let Some((cluster, through)) = clusters.next() {
            // With two clusters, join neither. The status line reports the conflict.
            let one = clusters.next().is_none();
            let through = self.hosts(through);
            return one.then_some(Intent::Join { cluster, through }).into_iter().collect();
        }
        let me = self.me.fingerprint();
        let Some(choice) = choice.filter(|choice| choice.first() == Some(&me)) else {
            return Vec::new();
        };
        let others = choice.iter().filter(|key| **key != me);
        let mut machines = vec![self.me.clone()];
        for key in others {
            match self.fresh_of(key) {
                Some(heard)
                    if heard.hello.choice.as_ref() == Some(choice)
                        || active(Bug::ProposeUnchosen) =>
                {
                    machines.push(heard.hello.machine.clone());
                }
                Some(_) | None => return Vec::new(),
            }
        }
        vec![Intent::Accept(MemberSet::new(self.fresh, machines))]
    }

    fn accepted(&self, set: &MemberSet) -> Vec<Intent> {
        let me = self.me.fingerprint();
        let others = || set.machines.keys().filter(|key| **key != me);
        let standing = |key| self.heard.get(key).map(|heard: &ReceivedHello| &heard.hello.standing);
        let elsewhere = |key| {
            standing(key)
                .and_then(BootstrapState::cluster)
                .is_some_and(|cluster| cluster != set.cluster)
        };
        let is_member =
            |key| matches!(standing(key), Some(BootstrapState::Member(of)) if *of == set.cluster);
        let has_accepted = |key| matches!(standing(key), Some(BootstrapState::Blank { accepted: Some(other) }) if other == set);
        if others().any(is_member) || others().all(has_accepted) {
            return vec![Intent::Initialise];
        }
        let unseen = |key| active(Bug::ReleaseUnseen) && self.fresh_of(key).is_none();
        if others().any(elsewhere) || others().any(unseen) {
            return vec![Intent::Release];
        }
        if set.proposer() != Some(me) {
            return Vec::new();
        }
        let free = |key: &&Fingerprint| {
            self.fresh_of(key).is_some_and(|heard| heard.hello.standing.is_free())
        };
        others().filter(free).map(|key| Intent::Propose(*key)).collect()
    }
}
