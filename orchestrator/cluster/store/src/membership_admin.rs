//! Raft membership changes, as seen and made by the leader (the counterpart of etcd's member API).
//!
//! The desired membership is decided elsewhere. A change applies only to the membership and term that it was based on.

use std::collections::BTreeSet;

use futures::future::BoxFuture;

use crate::error::StoreError;
use crate::member::{Member, MemberId, Membership};
use crate::state::Position;

/// The leader's interface to the Raft membership.
pub trait MembershipAdmin: Send + Sync {
    /// Returns the membership and the members that have caught up with the log, or `None` if this member is not the
    /// leader.
    fn roll(&self) -> Option<MembershipSnapshot>;

    /// Applies one change. Returns once it is committed, without waiting for a new member to catch up.
    ///
    /// Fails with [`StoreError::Membership`] if another change has happened since the membership was read or is in
    /// progress, or with [`StoreError::NotLeader`]. After [`StoreError::Timeout`] the change may be fully or partly
    /// applied.
    fn change<'a>(
        &'a self,
        roll: &'a MembershipSnapshot,
        change: MemberChange,
    ) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Requests a leadership transfer to another voter, without waiting for it to complete.
    fn transfer_leadership(&self, to: MemberId) -> BoxFuture<'_, Result<(), StoreError>>;
}

/// A snapshot of the membership, taken by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipSnapshot {
    pub leader: MemberId,
    pub term: u64,
    /// Members and voters. Two voter sets mean an unfinished joint-consensus change.
    pub membership: Membership,
    /// The members that respond and have nearly caught up with the log, including the leader.
    pub caught_up: BTreeSet<MemberId>,
    /// The log position of this membership.
    pub(crate) position: Option<Position>,
}

impl MembershipSnapshot {
    /// Returns another caught-up voter that can take over leadership.
    #[must_use]
    pub fn successor(&self) -> Option<MemberId> {
        let mut others = self.caught_up.iter().copied().filter(|id| *id != self.leader);
        others.find(|id| self.membership.is_voter(*id))
    }
}

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Add a learner.
    AddLearner(Member),
    /// Remove a learner.
    RemoveLearner(MemberId),
    /// Make exactly these members the voters. Other voters are removed from the store.
    SetVoters(BTreeSet<MemberId>),
    /// Complete an unfinished joint-consensus change.
    LeaveJoint,
}
