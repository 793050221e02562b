//! Compares this member's history with those of its peers; see [`crate::divergence`].
//!
//! A member compares before it takes anything from a leader: in each term, and after each pause in which a VM could
//! have been rolled back. It also compares with all peers regularly. Members that conflict exchange neither entries nor
//! votes. One that conflicts with a leader which has a quorum, or with so many voters that the rest has none, is
//! *diverged*: it stops, and keeps its files until an administrator discards them or recovers the quorum from them.

use std::collections::BTreeSet;
use std::sync::{MutexGuard, Weak};

use futures::future::join_all;
use openraft::{AsyncRuntime, Instant as _};
use podium_std_ext::MutexExt as _;

use super::history_files::{self, DISCARDED, DIVERGED};
use super::{Core, Store, saved_membership, standing};
use crate::consensus::Entry;
use crate::divergence::{has_other_entry, summarize_entry, summarize_log};
use crate::epoch_fence::era;
use crate::error::StoreError;
use crate::format::history::{ALL_SAMPLES, SavedSamples, Summary, SummaryRequest};
use crate::member::MemberId;
use crate::planted_bugs::{self, Bug};
use crate::transport::{Message, MessageKind};

/// The number of maintenance intervals between comparisons with all peers.
const ROUND_INTERVALS: u32 = 30;
/// The pause in a leader's messages after which it is compared again, in election timeouts.
const PAUSE_ELECTIONS: u32 = 2;

pub(super) struct Comparisons<R: AsyncRuntime> {
    /// The leader that has passed, its term, and the time of its last message.
    leader: Option<(MemberId, u64, R::Instant)>,
    /// The peers in whose summaries this member has found a conflict.
    conflicts_found: BTreeSet<MemberId>,
    /// The peers that have found one in this member's.
    conflicts_reported: BTreeSet<MemberId>,
}

impl<R: AsyncRuntime> Default for Comparisons<R> {
    fn default() -> Self {
        Self { leader: None, conflicts_found: BTreeSet::new(), conflicts_reported: BTreeSet::new() }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum HistoryError {
    #[error("the histories of the two members conflict")]
    Conflict,
    #[error("the histories of the two members could not be compared")]
    Unanswered,
}

/// Compares this member's history with its peers' every `ROUND_INTERVALS` maintenance intervals, and at every interval
/// while there is a conflict. Runs for as long as the member does.
pub(super) async fn compare_regularly<R: AsyncRuntime>(weak: Weak<Core<R>>) {
    for round in (1..=ROUND_INTERVALS).cycle() {
        let Some(interval) = weak.upgrade().map(|core| core.config.timings.maintenance) else {
            return;
        };
        R::sleep(interval).await;
        let Some(core) = weak.upgrade().filter(|core| core.replica.closed().is_none()) else {
            return;
        };
        let has_conflicts = core.fence.is_diverged() || !core.list_conflicts().is_empty();
        if (has_conflicts || round == ROUND_INTERVALS) && !core.fence.is_superseded() {
            core.compare_all().await;
        }
    }
}

impl<R: AsyncRuntime> Store<R> {
    /// Lists the members whose histories conflict with this member's.
    #[must_use]
    pub fn list_conflicts(&self) -> BTreeSet<MemberId> {
        self.core.list_conflicts()
    }

    /// Stops a diverged member. At the next open, it sets its files aside and takes the leader's history.
    ///
    /// # Errors
    /// [`StoreError::Membership`] if it has not diverged, and [`StoreError::Disk`].
    pub async fn discard_history(&self) -> Result<(), StoreError> {
        let core = &self.core;
        if !core.fence.is_diverged() {
            return Err(StoreError::Membership {
                reason: "this member's history has not diverged".into(),
            });
        }
        core.shut_down().await;
        let failed = |error| StoreError::disk("discarding the history", error);
        saved_membership::write(&*core.disk, core.member(), &core.replica.state())
            .await
            .map_err(failed)?;
        history_files::create_marker(&*core.disk, DISCARDED).await.map_err(failed)
    }
}

impl<R: AsyncRuntime> Core<R> {
    fn lock_comparisons(&self) -> MutexGuard<'_, Comparisons<R>> {
        self.comparisons.lock_unpoisoned()
    }

    fn list_conflicts(&self) -> BTreeSet<MemberId> {
        let comparisons = self.lock_comparisons();
        &comparisons.conflicts_found | &comparisons.conflicts_reported
    }

    /// Checks that a leader's history has not diverged from this member's, before its message is used. The histories
    /// are compared unless that was done for this leader and term. `entries` are those of the message.
    pub(super) async fn check_leader(
        &self,
        leader: MemberId,
        term: u64,
        entries: &[Entry],
    ) -> Result<(), HistoryError> {
        let overwrites = entries
            .iter()
            .any(|entry| has_other_entry(&self.log.shared.memory(), summarize_entry(entry)));
        if overwrites && !planted_bugs::active(Bug::IgnoreDivergence) {
            self.lock_comparisons().conflicts_found.insert(leader);
        }
        self.check_no_conflict(leader)?;
        // Raft rejects an earlier term.
        if term < self.ballot().term {
            return Ok(());
        }
        if self.find_checked_term(leader) != Some(term) {
            Box::pin(self.compare(leader)).await?;
        }
        // The result holds until the leader's messages pause.
        self.lock_comparisons().leader = Some((leader, term, R::Instant::now()));
        Ok(())
    }

    /// Checks a leader before a read or write is sent to it.
    pub(super) fn is_following(&self, leader: MemberId) -> bool {
        self.find_checked_term(leader).is_some() && self.check_no_conflict(leader).is_ok()
    }

    /// A leader that asks for votes has restarted, and may have been rolled back into the same term.
    pub(super) fn check_candidate(&self, candidate: MemberId) -> Result<(), HistoryError> {
        self.lock_comparisons().leader.take_if(|(leader, ..)| *leader == candidate);
        self.check_no_conflict(candidate)
    }

    fn find_checked_term(&self, member: MemberId) -> Option<u64> {
        let (leader, term, contact) = self.lock_comparisons().leader?;
        let pause = self.config.timings.election_max.saturating_mul(PAUSE_ELECTIONS);
        (leader == member && contact.elapsed() < pause).then_some(term)
    }

    fn check_no_conflict(&self, peer: MemberId) -> Result<(), HistoryError> {
        if self.fence.is_diverged() || self.list_conflicts().contains(&peer) {
            Err(HistoryError::Conflict)
        } else {
            Ok(())
        }
    }

    /// Answers a peer's history comparison with samples of this member's state hashes and log entries, and records
    /// whether the peer reports a conflict.
    pub(super) fn summarize(&self, from: MemberId, request: &SummaryRequest) -> Summary {
        set_member(&mut self.lock_comparisons().conflicts_reported, from, request.has_conflict);
        let leadership = standing(&self.raft.server_metrics());
        let applied = self.replica.applied_index();
        let samples = self.replica.with_hashes(|hashes| match request.applied {
            ALL_SAMPLES => hashes.export().samples,
            index => hashes.select(applied.min(index)),
        });
        let log = self.log.shared.memory();
        Summary {
            term: leadership.term,
            leads: leadership.leads,
            last: log.last().unwrap_or_default().index.max(applied),
            samples,
            entries: summarize_log(&log, request.applied, request.last),
        }
    }

    /// Runs before a leader's snapshot is received. Without its hashes, this member could not recognize a branch from
    /// those entries. A failure does not stop the snapshot: earlier releases have no hashes, and an empty member may
    /// not know the leader's key.
    pub(super) async fn copy_hashes(&self, leader: MemberId) {
        let request = Message::encode(
            MessageKind::Vote,
            &SummaryRequest { applied: ALL_SAMPLES, last: 0, has_conflict: false },
        );
        let Ok(Ok(reply)) =
            R::timeout(self.config.timings.election_max, self.transport.call(leader, request))
                .await
        else {
            return;
        };
        let Ok(Summary { term, samples, .. }) = reply.decode() else { return };
        let applied = self.replica.applied_index();
        self.replica.with_hashes(|hashes| {
            hashes.adopt(applied, SavedSamples { epoch: era(term), samples });
        });
        self.save_hashes().await;
    }

    pub(super) async fn save_hashes(&self) {
        let hashes = self.replica.with_hashes(|hashes| hashes.export());
        if let Err(error) = history_files::write_hashes(&*self.disk, &hashes).await {
            tracing::warn!(%error, "cannot save the hashes of earlier states");
        }
    }

    /// Compares this member's history with a peer's, and records the result. Within one recovery epoch, they conflict
    /// if state hashes or log entries differ, or if the peer is a current leader that lacks an entry applied here.
    async fn compare(&self, peer: MemberId) -> Result<(), HistoryError> {
        let applied = self.replica.state().applied.unwrap_or_default();
        let last = self.log.shared.memory().last().unwrap_or_default().index.max(applied.index);
        // An empty member may not know its peers' keys yet.
        if last == 0 || planted_bugs::active(Bug::IgnoreDivergence) {
            return Ok(());
        }
        let has_conflict = self.lock_comparisons().conflicts_found.contains(&peer);
        let request = Message::encode(
            MessageKind::Vote,
            &SummaryRequest { applied: applied.index, last, has_conflict },
        );
        let time_limit = self.config.timings.election_max.saturating_mul(2);
        let Ok(Ok(reply)) = R::timeout(time_limit, self.transport.call(peer, request)).await else {
            return Err(HistoryError::Unanswered);
        };
        // An earlier release has no summary.
        let Ok(summary) = reply.decode::<Summary>() else { return Ok(()) };
        let own_term = self.ballot().term.max(applied.term);
        let lacks_applied = summary.last < applied.index
            || summary
                .entries
                .iter()
                .any(|(at, _)| at.index == applied.index && at.term != applied.term);
        let has_different_history =
            self.replica.with_hashes(|hashes| hashes.contradicts(&summary.samples))
                || summary
                    .entries
                    .iter()
                    .any(|entry| has_other_entry(&self.log.shared.memory(), *entry));
        // The epoch fence separates members after a quorum recovery.
        let is_conflict = era(summary.term) == era(own_term)
            && (has_different_history
                || (summary.leads && summary.term >= own_term && lacks_applied));
        let mut comparisons = self.lock_comparisons();
        set_member(&mut comparisons.conflicts_found, peer, is_conflict);
        // The result has changed, so discard the peer's report and any cached check of it as the leader.
        if is_conflict != has_conflict {
            comparisons.conflicts_reported.remove(&peer);
            comparisons.leader.take_if(|(leader, ..)| *leader == peer);
        }
        if is_conflict { Err(HistoryError::Conflict) } else { Ok(()) }
    }

    /// Compares histories with all peers. Marks this member as diverged if the voters that agree with it are no quorum,
    /// or if a conflicting peer proves that it leads a quorum by serving a read index.
    async fn compare_all(&self) {
        let membership = self.status().membership;
        // A peer repeats its report in each round.
        let reported = std::mem::take(&mut self.lock_comparisons().conflicts_reported);
        let mut peers = &self.list_conflicts() | &reported;
        peers.extend(membership.members.keys().filter(|id| **id != self.member()));
        let results = join_all(peers.iter().map(|peer| self.compare(*peer))).await;
        let conflicts = peers
            .iter()
            .zip(results)
            .filter(|(_, result)| matches!(result, Err(HistoryError::Conflict)));
        let conflicts: BTreeSet<MemberId> = conflicts.map(|(peer, _)| *peer).collect();
        if self.fence.is_diverged() {
            // Already stopped: only check whether a quorum recovery has superseded this member.
            return self.probe_epoch(&peers).await;
        }
        let lacks_quorum =
            |voters: &BTreeSet<MemberId>| voters.difference(&conflicts).count() <= voters.len() / 2;
        let confirmations = join_all(conflicts.iter().map(|peer| self.ask_read_index(*peer))).await;
        if membership.voters.iter().any(lacks_quorum) || confirmations.iter().any(Result::is_ok) {
            tracing::error!(
                ?conflicts,
                "this member's history has diverged from that of other voters, so it stops and keeps its data"
            );
            if let Err(error) = history_files::create_marker(&*self.disk, DIVERGED).await {
                tracing::warn!(%error, "cannot persist that this member has diverged");
            }
            self.fence.mark_diverged();
            self.raft.runtime_config().elect(false);
        }
    }

    /// Lets the epoch fence learn that an administrator has recovered the quorum from another member.
    async fn probe_epoch(&self, peers: &BTreeSet<MemberId>) {
        join_all(peers.iter().map(|peer| self.probe(*peer))).await;
    }
}

fn set_member(set: &mut BTreeSet<MemberId>, member: MemberId, is_included: bool) {
    if is_included {
        set.insert(member);
    } else {
        set.remove(&member);
    }
}
