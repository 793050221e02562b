//! Who belongs to the store, as its leader sees it, and how that is changed.
//!
//! What should be is decided elsewhere. A change is made on the roll that it was decided by, in the term of that roll, or not at all.

use std::collections::BTreeSet;

use futures::future::BoxFuture;

use crate::error::StoreError;
use crate::member::{Member, MemberId, Membership};
use crate::state::Position;

/// The members of a store, for who leads them.
pub trait MembershipAdmin: Send + Sync {
    /// Everybody, and who follows; nothing while this member does not lead.
    fn roll(&self) -> Option<MembershipSnapshot>;

    /// Makes one change. Returns when it is committed, not when a new member has caught up.
    ///
    /// [`StoreError::Membership`] if there was another change since the roll was taken, or one is under way;
    /// [`StoreError::NotLeader`]. After [`StoreError::Timeout`] it may have been made, or be left half-way.
    fn change<'a>(
        &'a self,
        roll: &'a MembershipSnapshot,
        change: MemberChange,
    ) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Asks another voter to lead. Returns when it was asked.
    fn hand_over(&self, to: MemberId) -> BoxFuture<'_, Result<(), StoreError>>;
}

/// The members at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipSnapshot {
    /// Who leads them.
    pub leader: MemberId,
    /// In which term.
    pub term: u64,
    /// All of them, and who votes. Two sets of voters: a change was left half-way.
    pub membership: Membership,
    /// Those who answer and hold nearly all that the leader has; it is among them.
    pub following: BTreeSet<MemberId>,
    /// The entry of the log that says so.
    pub(crate) position: Option<Position>,
}

impl MembershipSnapshot {
    /// Who may lead next: another voter, and one that follows.
    #[must_use]
    pub fn heir(&self) -> Option<MemberId> {
        let mut others = self.following.iter().copied().filter(|id| *id != self.leader);
        others.find(|id| self.membership.is_voter(*id))
    }
}

/// One change of the members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// This one gets the log, and no vote.
    Learn(Member),
    /// This one, which has no vote, gets the log no longer.
    Dismiss(MemberId),
    /// Exactly these vote, all of them members. Other voters leave the store.
    Elect(BTreeSet<MemberId>),
    /// The change that was left half-way is ended.
    Settle,
}
