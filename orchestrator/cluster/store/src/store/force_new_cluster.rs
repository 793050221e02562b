//! Founding the store anew with one survivor, when the others are lost.
//!
//! ```text
//!   order, durable ──► opened next: a vote in the next era ──► an entry: this member alone ──► the order is removed
//! ```
//!
//! Whatever the member has stays, committed or not, and everything after it is of a later era ([`crate::epoch_fence`]). The order decides:
//! wherever the power is cut before it is durable, nothing has happened, and behind it each opening goes on until it is done.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::{AsyncRuntime, EntryPayload};

use super::Core;
use crate::consensus::{Entry, LeaderId, Vote, log_id, raft_membership};
use crate::disk::Disk;
use crate::epoch_fence::founding_term;
use crate::error::StoreError;
use crate::format::{self, Frame, v1};
use crate::log::{Log, recover};
use crate::member::{MemberId, Membership};
use crate::state::Position;

const ORDER: &str = "founding";
const NEW: &str = "founding-new";

impl<R: AsyncRuntime> Core<R> {
    /// Stops, and leaves the order.
    pub(super) async fn order_founding(&self) -> Result<(), StoreError> {
        self.serves()?;
        let me = self.member();
        if !self.status().membership.is_voter(me) {
            return Err(StoreError::Membership { reason: "this member has no vote".into() });
        }
        // What it would vote for or keep from now on would be a promise to the old store.
        self.shut_down().await;
        let last = self.log.shared.memory().last().map_or(0, |last| last.term);
        let term = founding_term(last.max(self.ballot().term), me);
        let written = write_order(&*self.disk, me, term).await;
        written.map_err(|error| StoreError::disk("ordering to found the store anew", error))
    }
}

/// The order is the vote by which the store is founded.
async fn write_order(disk: &dyn Disk, member: MemberId, term: u64) -> io::Result<()> {
    let (member, voted_for) = (member.0, member.0);
    let vote = v1::Vote { member, sequence: 0, term, voted_for, committed: false };
    let file = disk.create(NEW).await?;
    file.write_synced(0, format::to_vec(&vote).into()).await?;
    disk.rename(NEW, ORDER).await?;
    disk.sync_names().await
}

/// The term in which this member is to found the store anew.
pub(super) async fn ordered(disk: &dyn Disk) -> Result<Option<u64>, StoreError> {
    let failed = |error| StoreError::disk("looking for an order to found the store anew", error);
    let Some(file) = disk.open(ORDER).await.map_err(failed)? else { return Ok(None) };
    let length = file.length().await.map_err(failed)?;
    let bytes = file.read(0, length as usize).await.map_err(failed)?;
    let order = Frame::read(&bytes).and_then(|frame| frame.decode::<v1::Vote>());
    order.map(|order| Some(order.term)).map_err(|error| StoreError::Damaged {
        what: format!("the order to found the store anew ({ORDER}): {error}"),
    })
}

/// What there is to found a store with.
pub(super) struct SurvivingState<'a, R: AsyncRuntime> {
    pub(super) disk: &'a dyn Disk,
    pub(super) log: &'a mut Log<R>,
    /// The last entry that is in the state.
    pub(super) applied: Option<Position>,
    pub(super) members: &'a Membership,
}

/// Does it, or what is left of it to do. Gives the members of the new store.
pub(super) async fn found<R: AsyncRuntime>(
    remains: SurvivingState<'_, R>,
    me: MemberId,
    term: u64,
) -> Result<Membership, StoreError> {
    let SurvivingState { disk, log, applied, members } = remains;
    let failed = |error| StoreError::disk("founding the store anew", error);
    let Some(own) = members.members.get(&me).cloned() else {
        return Err(StoreError::Membership { reason: "this member does not know its key".into() });
    };
    let alone =
        Membership { members: BTreeMap::from([(me, own)]), voters: vec![BTreeSet::from([me])] };
    let voted = log.shared.memory().vote.map_or(0, |vote| vote.leader_id.term);
    if voted < term {
        let vote = Vote { leader_id: LeaderId { term, voted_for: me }, committed: false };
        log.save_vote(&vote).await.map_err(failed)?;
    }
    let last = log.shared.memory().last();
    if let Some(applied) = applied.filter(|applied| Some(*applied) > last) {
        log.purge(log_id(applied)).await.map_err(failed)?;
    }
    let last = last.max(applied);
    if last.is_none_or(|last| last.term < term) {
        let index = last.map_or(0, |last| last.index.saturating_add(1));
        let payload = EntryPayload::Membership(raft_membership(&alone));
        let entry = Entry { log_id: log_id(Position { term, index }), payload };
        let appended = log.blocking_append([entry]).await;
        appended.map_err(|error| failed(io::Error::other(error.to_string())))?;
        tracing::warn!(%me, index, "the store is founded anew with what this member has");
    }
    // What it has lost, nobody has any more.
    recover::unmark(disk).await?;
    disk.remove(ORDER).await.map_err(failed)?;
    disk.sync_names().await.map_err(failed)?;
    Ok(alone)
}
