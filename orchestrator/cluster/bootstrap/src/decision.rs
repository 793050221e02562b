//! Cluster bootstrap protocol (the counterpart of etcd's discovery bootstrap). Machines that share only a token agree
//! on the set of initial Raft members. There is no coordinator: each machine decides from the messages of the others.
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
//! A machine sends [`Hello`] to every authenticated peer, with its identity, its membership state, its reachable peers
//! and its candidate set. [`decide`] turns the received hellos into actions. Sessions, token authentication, the disk
//! and the store are handled elsewhere.
//!
//! # Split-brain safety
//!
//! - A machine accepts at most one set, and announces it only once it is durable.
//! - A store is initialised only when every machine in the set has announced accepting exactly that set, or when one of
//!   them has announced being a member of its cluster, which implies the former.
//! - An acceptance is released only when a machine in the set has announced being a member or worker of another
//!   cluster. Such a machine never accepts again. The first machine of a set to reach that state cannot have accepted
//!   the set, because releasing it would have required an earlier one. So the set is never accepted by all and cannot
//!   have been initialised. Announced acceptances therefore remain safe to act on, however old they are.
//!
//! Two disjoint, partitioned groups that each have the expected size do form two clusters, which is undetectable. Both
//! report the conflict once the partition heals.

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
    pub fn from_public_key(public_key: &[u8]) -> Self {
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
        Fingerprint::from_public_key(&self.public_key)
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

    /// Returns the machine with the lowest key fingerprint, which is the one that proposes this set.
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
        /// The set of initial members that this machine has durably accepted, if any.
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
    /// The initial members that the sender would choose, if it is in a position to bootstrap a cluster.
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
    pub local_machine: &'a MachineIdentity,
    /// Expected number of initial members.
    pub expect: u32,
    /// An operator's override of the initial members, which must include this machine; see [`check_member_override`].
    pub member_override: Option<&'a BTreeSet<Fingerprint>>,
    /// This machine's persisted membership state.
    pub bootstrap_state: &'a BootstrapState,
    /// The latest status message (hello) from each peer since the process started, by the peer's authenticated key.
    pub hellos: &'a BTreeMap<Fingerprint, ReceivedHello>,
    /// The current time on the monotonic clock.
    pub now: Duration,
    /// Time without a status message (hello) after which a peer counts as unreachable.
    pub peer_timeout: Duration,
    /// Random cluster ID to use if this decision creates a cluster.
    pub new_cluster_id: ClusterId,
}

/// A bootstrap action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Persist this set of initial members as accepted, and only then announce it to peers.
    Accept(MemberSet),
    /// Durably discard the accepted member set, because it can never be accepted by all its members.
    Release,
    /// Propose the accepted member set to this peer.
    Propose(Fingerprint),
    /// Initialise the store with exactly the members of the accepted set.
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
    /// Reachable peers, to report in this machine's next status message (hello).
    pub reachable_peers: BTreeMap<Fingerprint, String>,
    /// Candidate member set, to report in this machine's next status message (hello).
    pub candidate_members: Option<BTreeSet<Fingerprint>>,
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
        /// The number of initial members in this machine's config.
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

/// Decides the next bootstrap actions. Call it on every status message (hello) from a peer, and periodically.
#[must_use]
pub fn decide(inputs: &DecisionInputs<'_>) -> Decision {
    let choice = inputs.candidate_members();
    let intents = match inputs.bootstrap_state {
        BootstrapState::Blank { accepted: None } => inputs.decide_unbound(choice.as_ref()),
        BootstrapState::Blank { accepted: Some(set) } => inputs.decide_accepted(set),
        BootstrapState::Member(_) | BootstrapState::Worker(_) => Vec::new(),
    };
    let report = report::describe(inputs, choice.as_ref());
    Decision {
        intents,
        reachable_peers: inputs.reachable_peers(),
        candidate_members: choice,
        report,
    }
}

/// Evaluates a peer's proposal. On `Ok`, the caller must persist the set, unless it already has, before replying. An
/// error is sent to the proposer.
pub fn evaluate_proposal(
    inputs: &DecisionInputs<'_>,
    from: Fingerprint,
    proposed: &MemberSet,
) -> Result<(), RejectReason> {
    match inputs.bootstrap_state {
        BootstrapState::Blank { accepted: Some(accepted) } if accepted == proposed => return Ok(()),
        BootstrapState::Blank { accepted: Some(accepted) } => {
            return Err(RejectReason::Accepted(accepted.cluster));
        }
        BootstrapState::Member(cluster) | BootstrapState::Worker(cluster) => {
            return Err(RejectReason::Belongs(*cluster));
        }
        BootstrapState::Blank { accepted: None } => {}
    }
    let me = inputs.local_machine.fingerprint();
    // The set must be the machines that an operator named, or else have the configured size.
    match inputs.member_override {
        Some(only) if !only.iter().eq(proposed.machines.keys()) => {
            return Err(RejectReason::NotNamed);
        }
        None if proposed.machines.len() != inputs.expect as usize => {
            return Err(RejectReason::Size {
                expected: inputs.expect,
                proposed: proposed.machines.len(),
            });
        }
        Some(_) | None => {}
    }
    // Only the machine with the lowest key of a set may propose it.
    if proposed.proposer() != Some(from) || from == me {
        return Err(RejectReason::NotLowest);
    }
    if proposed.machines.get(&me) != Some(inputs.local_machine) {
        return Err(RejectReason::NotInSet);
    }
    for (key, machine) in proposed.machines.iter().filter(|(key, _)| **key != me) {
        let Some(received) = inputs.find_fresh(key) else {
            return Err(RejectReason::Unseen(machine.name.clone()));
        };
        if received.hello.machine != *machine || machine.fingerprint() != *key {
            return Err(RejectReason::Described(machine.name.clone()));
        }
        if received.hello.expect == 0 {
            return Err(RejectReason::NoFounder(machine.name.clone()));
        }
    }
    Ok(())
}

/// Validates an operator's request to bootstrap with exactly these machines, fewer than configured. On `Ok` they become
/// [`DecisionInputs::member_override`]. Unlike an accepted member set, the request is not persisted, and a later one
/// may differ. Bootstrap follows the usual rules once all listed machines have received the request.
pub fn check_member_override(
    inputs: &DecisionInputs<'_>,
    only: &BTreeSet<Fingerprint>,
) -> Result<(), RejectReason> {
    match inputs.bootstrap_state {
        BootstrapState::Member(cluster) | BootstrapState::Worker(cluster) => {
            Err(RejectReason::Belongs(*cluster))
        }
        BootstrapState::Blank { accepted: Some(set) } => Err(RejectReason::Accepted(set.cluster)),
        BootstrapState::Blank { accepted: None } if only.len() > inputs.expect as usize => {
            Err(RejectReason::Size { expected: inputs.expect, proposed: only.len() })
        }
        BootstrapState::Blank { accepted: None }
            if !only.contains(&inputs.local_machine.fingerprint()) =>
        {
            Err(RejectReason::NotInSet)
        }
        BootstrapState::Blank { accepted: None } => match inputs.clusters().keys().next() {
            Some(cluster) => Err(RejectReason::Formed(*cluster)),
            None => Ok(()),
        },
    }
}

impl<'a> DecisionInputs<'a> {
    /// Number of initial members.
    fn expected(&self) -> usize {
        self.member_override.map_or(self.expect as usize, BTreeSet::len)
    }

    fn is_fresh(&self, received: &ReceivedHello) -> bool {
        self.now.saturating_sub(received.at) <= self.peer_timeout
    }

    fn find_fresh(&self, key: &Fingerprint) -> Option<&'a ReceivedHello> {
        self.hellos.get(key).filter(|received| self.is_fresh(received))
    }

    /// Returns the currently reachable peers.
    fn list_reachable(&self) -> impl Iterator<Item = (Fingerprint, &'a Hello)> {
        let fresh = self.hellos.iter().filter(|(_, received)| self.is_fresh(received));
        fresh.map(|(key, received)| (*key, &received.hello))
    }

    fn reachable_peers(&self) -> BTreeMap<Fingerprint, String> {
        self.list_reachable().map(|(key, hello)| (key, hello.machine.name.clone())).collect()
    }

    /// Groups the reachable peers by cluster.
    fn clusters(&self) -> BTreeMap<ClusterId, Vec<Fingerprint>> {
        let mut clusters: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (key, hello) in self.list_reachable() {
            if let Some(cluster) = hello.standing.cluster() {
                clusters.entry(cluster).or_default().push(key);
            }
        }
        clusters
    }

    /// Returns those of these peers that are store members, and so can handle joins. Returns all of them if none is a
    /// member.
    fn select_join_handlers(&self, peers: Vec<Fingerprint>) -> Vec<Fingerprint> {
        let is_member =
            |key: &Fingerprint| matches!(self.find_state(key), Some(BootstrapState::Member(_)));
        let members: Vec<_> = peers.iter().copied().filter(is_member).collect();
        if members.is_empty() { peers } else { members }
    }

    /// Returns the state that a peer last announced, however long ago.
    fn find_state(&self, key: &Fingerprint) -> Option<&'a BootstrapState> {
        self.hellos.get(key).map(|received| &received.hello.standing)
    }

    /// Returns the reachable peers that are eligible as initial members.
    fn eligible_peers(&self) -> impl Iterator<Item = (Fingerprint, &Hello)> {
        self.list_reachable().filter(|(_, hello)| hello.expect > 0)
    }

    /// Returns the candidate member set: of the machines not yet committed to a set, those with the lowest keys.
    /// Returns `None` unless this machine is among them, sees no cluster and no accepted set containing it, and sees
    /// enough machines with distinct names.
    fn candidate_members(&self) -> Option<BTreeSet<Fingerprint>> {
        let me = self.local_machine.fingerprint();
        let formed = self.list_reachable().any(|(_, hello)| hello.standing.cluster().is_some());
        let forming = self.list_reachable().any(|(_, hello)| {
            matches!(&hello.standing, BootstrapState::Blank { accepted: Some(set) } if set.machines.contains_key(&me))
        });
        if !self.bootstrap_state.is_free() || formed || forming {
            return None;
        }
        let is_allowed =
            |key: &Fingerprint| self.member_override.is_none_or(|only| only.contains(key));
        let free = self
            .eligible_peers()
            .filter(|(key, hello)| hello.standing.is_free() && is_allowed(key));
        let mut names: BTreeMap<Fingerprint, &str> =
            free.map(|(key, hello)| (key, hello.machine.name.as_str())).collect();
        names.insert(me, &self.local_machine.name);
        let expect = self.expected();
        let lowest: BTreeMap<_, _> = names.into_iter().take(expect).collect();
        let distinct = lowest.values().collect::<BTreeSet<_>>().len();
        (lowest.contains_key(&me) && lowest.len() == expect && distinct == expect)
            .then(|| lowest.into_keys().collect())
    }

    /// Decides for a machine that has accepted no member set: it joins a cluster, or proposes one.
    fn decide_unbound(&self, choice: Option<&BTreeSet<Fingerprint>>) -> Vec<Intent> {
        let mut clusters = self.clusters().into_iter();
        if let Some((cluster, through)) = clusters.next() {
            // With two clusters, join neither. The status line reports the conflict.
            if clusters.next().is_some() {
                return Vec::new();
            }
            return vec![Intent::Join { cluster, through: self.select_join_handlers(through) }];
        }
        let me = self.local_machine.fingerprint();
        // Only the machine with the lowest key of the candidate set proposes it, once all others have chosen the same
        // set.
        let Some(choice) = choice.filter(|choice| choice.first() == Some(&me)) else {
            return Vec::new();
        };
        let others = choice.iter().filter(|key| **key != me);
        let mut machines = vec![self.local_machine.clone()];
        for key in others {
            match self.find_fresh(key) {
                Some(received)
                    if received.hello.choice.as_ref() == Some(choice)
                        || active(Bug::ProposeUnchosen) =>
                {
                    machines.push(received.hello.machine.clone());
                }
                Some(_) | None => return Vec::new(),
            }
        }
        vec![Intent::Accept(MemberSet::new(self.new_cluster_id, machines))]
    }

    /// Decides for a machine that has accepted `set`. It initialises the store once all others have accepted the set or
    /// one is already a member, and releases the set if one belongs to another cluster. Otherwise the proposer sends
    /// the set to the machines that have accepted none.
    fn decide_accepted(&self, set: &MemberSet) -> Vec<Intent> {
        let me = self.local_machine.fingerprint();
        let others = || set.machines.keys().filter(|key| **key != me);
        let is_member = |key| self.find_state(key) == Some(&BootstrapState::Member(set.cluster));
        let has_accepted = |key| match self.find_state(key) {
            Some(BootstrapState::Blank { accepted }) => accepted.as_ref() == Some(set),
            Some(_) | None => false,
        };
        if others().any(is_member) || others().all(has_accepted) {
            return vec![Intent::Initialise];
        }
        let mut clusters = others().filter_map(|key| self.find_state(key)?.cluster());
        let is_unseen = |key| active(Bug::ReleaseUnseen) && self.find_fresh(key).is_none();
        if clusters.any(|cluster| cluster != set.cluster) || others().any(is_unseen) {
            return vec![Intent::Release];
        }
        if set.proposer() != Some(me) {
            return Vec::new();
        }
        let is_free = |key: &&Fingerprint| {
            self.find_fresh(key).is_some_and(|received| received.hello.standing.is_free())
        };
        others().filter(is_free).map(|key| Intent::Propose(*key)).collect()
    }
}
