//! Quorum recovery: forces a new single-member cluster from one surviving voter or learner (the counterpart of etcd's
//! --force-new-cluster).
//!
//! ```text
//!   durable recovery marker ──► next open: vote in a new epoch ──► single-member membership entry ──► marker removed
//! ```
//!
//! All local entries are kept, committed or not, and later ones belong to a new recovery epoch
//! ([`crate::epoch_fence`]). The marker is the commit point: a power loss before it is durable changes nothing, and
//! afterwards every open resumes the recovery until it is done.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};
use openraft::{AsyncRuntime, EntryPayload};

use super::{Core, history_files};
use crate::consensus::{Entry, LeaderId, Vote, log_id, raft_membership};
use crate::disk::Disk;
use crate::epoch_fence::recovery_term;
use crate::error::StoreError;
use crate::format::{self, Frame, v1};
use crate::log::{Log, recover};
use crate::member::{MemberId, Membership};
use crate::state::Position;

const ORDER: &str = "founding";
const NEW: &str = "founding-new";

impl<R: AsyncRuntime> Core<R> {
    /// Stops the member and writes the marker file that requests quorum recovery at the next start.
    pub(super) async fn request_recovery(&self) -> Result<(), StoreError> {
        match self.check_serving() {
            Ok(()) | Err(StoreError::Diverged) => {}
            Err(error) => return Err(error),
        }
        let me = self.member();
        if !self.status().membership.members.contains_key(&me) {
            return Err(StoreError::Membership { reason: "this store is not a member".into() });
        }
        if self.is_damaged() && self.replica.view().is_empty() {
            let what =
                "this member has no readable data; recover with another voter, or restore a backup"
                    .into();
            return Err(StoreError::Damaged { what });
        }
        // Stop first, because any further vote or acknowledgement would be a promise to the old cluster.
        self.shut_down().await;
        let last = self.log.shared.memory().last().map_or(0, |last| last.term);
        let term = recovery_term(last.max(self.ballot().term), me);
        let written = write_marker(&*self.disk, me, term).await;
        written.map_err(|error| StoreError::disk("writing the quorum recovery marker", error))
    }
}

/// Writes the recovery marker file, which holds the vote that starts the new recovery epoch.
async fn write_marker(disk: &dyn Disk, member: MemberId, term: u64) -> io::Result<()> {
    let (member, voted_for) = (member.0, member.0);
    let vote = v1::Vote { member, sequence: 0, term, voted_for, committed: false };
    let file = disk.create(NEW).await?;
    file.write_synced(0, format::to_vec(&vote).into()).await?;
    disk.rename(NEW, ORDER).await?;
    disk.sync_directory().await
}

/// Returns the term in the recovery marker, if there is one.
pub(super) async fn requested_term(disk: &dyn Disk) -> Result<Option<u64>, StoreError> {
    let failed = |error| StoreError::disk("reading the quorum recovery marker", error);
    let Some(file) = disk.open(ORDER).await.map_err(failed)? else { return Ok(None) };
    let length = file.length().await.map_err(failed)?;
    let bytes = file.read(0, length as usize).await.map_err(failed)?;
    let order = Frame::read(&bytes).and_then(|frame| frame.decode::<v1::Vote>());
    order.map(|order| Some(order.term)).map_err(|error| StoreError::Damaged {
        what: format!("cannot decode the quorum recovery marker ({ORDER}): {error}"),
    })
}

/// The surviving state to recover from.
pub(super) struct SurvivingState<'a, R: AsyncRuntime> {
    pub(super) disk: &'a dyn Disk,
    pub(super) log: &'a mut Log<R>,
    /// The last applied entry.
    pub(super) applied: Option<Position>,
    pub(super) members: &'a Membership,
}

/// Makes this member the only voter, by appending a membership entry in `term`, and returns the new membership. Each
/// step is skipped if it is already done, so an interrupted recovery can resume.
pub(super) async fn force_new_cluster<R: AsyncRuntime>(
    surviving: SurvivingState<'_, R>,
    me: MemberId,
    term: u64,
) -> Result<Membership, StoreError> {
    let SurvivingState { disk, log, applied, members } = surviving;
    let failed = |error| StoreError::disk("recovering quorum", error);
    let Some(own) = members.members.get(&me).cloned() else {
        return Err(StoreError::Membership {
            reason: "this member's key is missing from the stored membership".into(),
        });
    };
    let alone =
        Membership { members: BTreeMap::from([(me, own)]), voters: vec![BTreeSet::from([me])] };
    let voted_term = log.shared.memory().vote.map_or(0, |vote| vote.leader_id.term);
    if voted_term < term {
        let vote = Vote { leader_id: LeaderId { term, voted_for: me }, committed: false };
        log.save_vote(&vote).await.map_err(failed)?;
    }
    let last = log.shared.memory().last();
    // If the snapshot is ahead of the log, restart the log after it.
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
        tracing::warn!(%me, index, "recovered the store as a new cluster from this member's data");
    }
    // No peer remains that could restore lost entries.
    recover::unmark(disk).await?;
    history_files::remove(disk, history_files::DIVERGED).await.map_err(failed)?;
    disk.remove(ORDER).await.map_err(failed)?;
    disk.sync_directory().await.map_err(failed)?;
    Ok(alone)
}
