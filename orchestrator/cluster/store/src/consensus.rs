//! openraft type configuration, and conversions between its types and the store's.
//!
//! See also the log ([`crate::log`]), the state machine ([`state_machine`]) and the network ([`network`]).

mod append_pipeline;
pub(crate) mod network;
pub(crate) mod pre_votes;
pub(crate) mod state_machine;

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use openraft::impls::{BoxedErrorSource, InlineBatch, ProgressResponder, leader_id_std};
use openraft::vote::RaftLeaderId;
use openraft::{AsyncRuntime, EntryPayload, OptionalSend, RaftTypeConfig};

use crate::format::convert::WrittenCommand;
use crate::format::{v1, v2};
use crate::member::{Member, MemberId, Membership};
use crate::state::{Command, Position, Reply};

/// Standard Raft semantics: one leader per term, chosen by election and not by the higher ID.
pub(crate) type LeaderId = leader_id_std::LeaderId<u64, MemberId>;
pub(crate) type Term = <LeaderId as RaftLeaderId>::Committed;
pub(crate) type LogId = openraft::LogId<Term>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Payload = EntryPayload<Arc<Command>, RaftMembership>;
pub(crate) type Entry = openraft::Entry<Term, Payload>;
pub(crate) type RaftMembership = openraft::Membership<MemberId, Member>;
pub(crate) type StoredMembership = openraft::StoredMembership<Term, RaftMembership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<Term, RaftMembership>;

/// The openraft type configuration for runtime `R`.
pub(crate) struct TypeConfig<R>(PhantomData<fn() -> R>);

impl<R: AsyncRuntime> RaftTypeConfig for TypeConfig<R> {
    type D = Arc<Command>;
    type R = Reply;
    type NodeId = MemberId;
    type Node = Member;
    type Membership = RaftMembership;
    type MembershipEdit = openraft::ChangeMembers<MemberId, Member>;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = R;
    type Responder<T>
        = ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

// openraft requires these traits on the marker type. Deriving them would add bounds on R.
impl<R> fmt::Debug for TypeConfig<R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TypeConfig")
    }
}
impl<R> Clone for TypeConfig<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for TypeConfig<R> {}
impl<R> Default for TypeConfig<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<R> PartialEq for TypeConfig<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl<R> Eq for TypeConfig<R> {}
impl<R> PartialOrd for TypeConfig<R> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for TypeConfig<R> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

pub(crate) fn position(log_id: &LogId) -> Position {
    Position { term: log_id.committed_leader_id().term, index: log_id.index() }
}

pub(crate) fn log_id(position: Position) -> LogId {
    LogId::new(Term::new(position.term), position.index)
}

pub(crate) fn ballot(vote: &Vote) -> v1::Ballot {
    let LeaderId { term, voted_for } = vote.leader_id;
    v1::Ballot { term, voted_for: voted_for.0, committed: vote.committed }
}

pub(crate) fn vote(ballot: v1::Ballot) -> Vote {
    let leader_id = LeaderId { term: ballot.term, voted_for: MemberId(ballot.voted_for) };
    Vote { leader_id, committed: ballot.committed }
}

pub(crate) fn membership(membership: &RaftMembership) -> Membership {
    let members = membership.nodes().map(|(id, member)| (*id, member.clone())).collect();
    Membership { members, voters: membership.get_joint_config().clone() }
}

/// Converts a membership to openraft's type. A voter missing from the member list, which no leader would write, is
/// added with an empty key.
pub(crate) fn raft_membership(membership: &Membership) -> RaftMembership {
    let mut members = membership.members.clone();
    for id in membership.voters.iter().flatten() {
        members.entry(*id).or_insert_with(|| Member { id: *id, public_key: Vec::new() });
    }
    // The only remaining error is a membership without voters, as on an uninitialised member.
    RaftMembership::new(membership.voters.clone(), members).unwrap_or_default()
}

pub(crate) fn payload_to_v2(payload: &Payload) -> v2::Payload {
    v2::Payload::First(match payload {
        EntryPayload::Blank => v1::Payload::Blank,
        EntryPayload::Normal(command) => match WrittenCommand::from(&**command) {
            WrittenCommand::First(command) => v1::Payload::Command(command),
            WrittenCommand::Limited(limited) => return v2::Payload::Limited(limited),
        },
        EntryPayload::Membership(raft) => v1::Payload::Membership((&membership(raft)).into()),
    })
}

pub(crate) fn payload_from_v2(payload: v2::Payload) -> Payload {
    match payload {
        v2::Payload::First(payload) => payload_from_v1(payload),
        v2::Payload::Limited(limited) => EntryPayload::Normal(Arc::new(limited.into())),
    }
}

fn payload_from_v1(payload: v1::Payload) -> Payload {
    match payload {
        v1::Payload::Blank => EntryPayload::Blank,
        v1::Payload::Command(command) => EntryPayload::Normal(Arc::new(command.into())),
        v1::Payload::Membership(membership) => {
            EntryPayload::Membership(raft_membership(&membership.into()))
        }
    }
}

/// Estimates an entry's size in memory and on the wire.
pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    use crate::record::Operation;
    let payload = match &entry.payload {
        EntryPayload::Normal(command) => match &**command {
            Command::Transact { transaction, .. } => transaction
                .operations
                .iter()
                .map(|operation| match operation {
                    Operation::Put { key, value } => key.len() + value.len() + 32,
                    Operation::Delete { key } => key.len() + 32,
                })
                .sum(),
            Command::Compact { .. } | Command::Announce { .. } | Command::Raise { .. } => 16,
        },
        EntryPayload::Blank => 0,
        EntryPayload::Membership(_) => 1024,
    };
    (payload as u64).saturating_add(96)
}
