//! Periodic store maintenance: snapshots, erasing old encryption keys, history compaction, agreeing on the store format
//! version (feature level), and detecting that Raft has stopped.

use std::sync::Weak;

use openraft::AsyncRuntime;
use openraft::async_runtime::{Instant, WatchReceiver};
use podium_std_ext::MutexExt as _;

use super::key_rotation::Rotation;
use super::{Core, saved_membership, stopped};
use crate::config::{LogLimits, Timings};
use crate::disk::is_transient;
use crate::error::StoreError;
use crate::member::FeatureLevel;
use crate::record::Revision;
use crate::state::{Command, Position};

/// Runs for as long as the member does.
pub(super) async fn maintain<R: AsyncRuntime>(core: Weak<Core<R>>, timings: Timings) {
    let mut progress = MaintenanceState::<R>::new();
    let short_interval = timings.heartbeat.min(timings.maintenance);
    let mut interval = short_interval;
    loop {
        R::sleep(interval).await;
        let Some(core) = core.upgrade() else { return };
        if core.replica.closed().is_some() {
            return;
        }
        let running = core.raft.metrics().borrow_watched().running_state.clone();
        if let Err(fatal) = running {
            tracing::error!(%fatal, "Raft has stopped");
            return core.replica.close(&fatal.to_string());
        }
        core.maintain_once(&mut progress).await;
        // A new cluster should reach its feature level before clients arrive.
        let is_new = core.replica.level() == FeatureLevel::FIRST
            && core.offered_level() >= FeatureLevel::EVENT_REVISIONS;
        interval = if is_new { short_interval } else { timings.maintenance };
    }
}

/// State carried between maintenance rounds.
struct MaintenanceState<R: AsyncRuntime> {
    /// Samples of the current revision, timed by the local clock.
    samples: std::collections::VecDeque<(R::Instant, Revision)>,
    /// The last sample that has left the retention period.
    expired: Revision,
    announced: bool,
    /// The last purge index requested from openraft. Requesting a lower one would undo it.
    purged: u64,
    rotation: Rotation,
    /// The log position of the saved copy of the membership.
    saved_membership: Option<Position>,
}

impl<R: AsyncRuntime> MaintenanceState<R> {
    fn new() -> Self {
        let samples = std::collections::VecDeque::new();
        Self {
            samples,
            expired: Revision(0),
            announced: false,
            purged: 0,
            rotation: Rotation::default(),
            saved_membership: None,
        }
    }
}

impl<R: AsyncRuntime> Core<R> {
    /// Runs each periodic task once, from leadership transfer and repair to snapshots, log purging and compaction.
    /// Finally announces this member's feature level and, on the leader, raises the cluster's.
    async fn maintain_once(&self, progress: &mut MaintenanceState<R>) {
        self.hand_over_if_full().await;
        self.repair().await;
        self.save_membership(progress).await;
        if self.wants_snapshot()
            && let Err(error) = self.snapshot().await
        {
            tracing::warn!(%error, "cannot write a snapshot");
        }
        self.rotate(&mut progress.rotation).await;
        self.purge(progress).await;
        self.compact(progress).await;
        self.announce(progress).await;
        self.raise().await;
    }

    async fn save_membership(&self, marks: &mut MaintenanceState<R>) {
        let state = self.replica.state();
        if state.membership_position == marks.saved_membership || self.is_damaged() {
            return;
        }
        match saved_membership::write(&*self.disk, self.member(), &state).await {
            Ok(()) => marks.saved_membership = state.membership_position,
            Err(error) => tracing::warn!(%error, "cannot save a copy of the membership"),
        }
    }

    /// Returns the feature level to announce. An offer of the newest level survives a restart, until another offer
    /// replaces it.
    fn offered_level(&self) -> FeatureLevel {
        let offer = *self.offer.lock_unpoisoned();
        let earlier = self
            .replica
            .announced(self.member())
            .filter(|level| *level >= FeatureLevel::EVENT_REVISIONS);
        let level = offer.or(earlier).unwrap_or(self.config.offers);
        level.max(self.replica.level()).min(self.config.supports)
    }

    fn limits(&self) -> LogLimits {
        self.config.log.for_state(self.replica.view().bytes() as u64)
    }

    fn wants_snapshot(&self) -> bool {
        let limits = self.limits();
        let covered = self.snapshots.current().and_then(|snapshot| snapshot.applied);
        let applied = self.replica.applied_index();
        let behind = applied.saturating_sub(covered.map_or(0, |covered| covered.index));
        behind > 0
            && (self.snapshots.is_corrupt()
                || behind >= limits.snapshot_records
                || self.log.bytes() >= limits.snapshot_bytes)
    }

    /// Writes a snapshot and only then notifies openraft, which releases the log that it covers.
    pub(super) async fn snapshot(&self) -> Result<(), StoreError> {
        let state = self.replica.state();
        if state.applied.is_none() {
            return Ok(());
        }
        self.save_hashes().await;
        self.snapshots.write(&state).await.map_err(|error| match is_transient(&error) {
            true => StoreError::DiskFull { outcome_unknown: false },
            false => StoreError::disk("writing a snapshot", error),
        })?;
        self.raft.trigger().snapshot().await.map_err(|fatal| stopped(&fatal))
    }

    /// Purges the log covered by the snapshot, except for a tail kept for lagging members and bounded by count and
    /// size.
    async fn purge(&self, progress: &mut MaintenanceState<R>) {
        let limits = self.limits();
        let Some(covered) = self.snapshots.current().and_then(|snapshot| snapshot.applied) else {
            return;
        };
        let upto_by_count = covered.index.checked_sub(limits.keep_records);
        // The retained tail counts towards the next snapshot threshold.
        let kept_bytes = (self.config.log.snapshot_bytes / 2).max(limits.snapshot_bytes / 8);
        let upto_by_size = self.log.index_leaving(kept_bytes);
        let Some(upto) = upto_by_count.max(upto_by_size) else { return };
        let upto = upto.min(covered.index);
        // Entries that a slow follower is still reading are not purged yet, so repeat the request until they are.
        if upto < progress.purged || self.log.purged() >= Some(upto) {
            return;
        }
        progress.purged = upto;
        if let Err(fatal) = self.raft.trigger().purge_log(upto).await {
            tracing::debug!(%fatal, "cannot purge old Raft log entries");
        }
    }

    /// Proposes compaction of revisions older than the retention period. A leader that has just started does not know
    /// their age, so a follower proposes what is still left one interval later.
    async fn compact(&self, progress: &mut MaintenanceState<R>) {
        let now = R::Instant::now();
        let timings = &self.config.timings;
        // Sample the revision at intervals. The newest sample older than the retention period is the compaction point.
        let due = progress
            .samples
            .back()
            .is_none_or(|(at, _)| now.saturating_duration_since(*at) >= timings.compaction);
        if due {
            progress.samples.push_back((now, self.replica.view().revision()));
        }
        let mut expired = None;
        while progress
            .samples
            .front()
            .is_some_and(|(at, _)| now.saturating_duration_since(*at) >= timings.history)
        {
            expired = progress.samples.pop_front().map(|(_, revision)| revision);
        }
        let Some(expired) = expired else { return };
        let overdue = std::mem::replace(&mut progress.expired, expired);
        let before = if self.leader() == Some(self.member()) { expired } else { overdue };
        if before > self.replica.compacted()
            && let Err(error) = self.attempt(&Command::Compact { before }).await
        {
            tracing::debug!(%error, "cannot compact the store's history");
        }
    }

    /// Announces this member's feature level if the replicated state does not have it.
    async fn announce(&self, progress: &mut MaintenanceState<R>) {
        let (member, knows) = (self.member(), self.offered_level());
        progress.announced = self.replica.announced(member) == Some(knows);
        let belongs = self.replica.state().membership.members.contains_key(&member);
        if progress.announced || !belongs || self.leader().is_none() {
            return;
        }
        match self.attempt(&Command::Announce { member, knows }).await {
            Ok(_) => progress.announced = true,
            Err(error) => {
                tracing::debug!(%error, "cannot announce the store format (feature level) that this member supports");
            }
        }
    }

    /// On the leader, raises the feature level to the lowest one announced by the members.
    async fn raise(&self) {
        if self.leader() != Some(self.member()) {
            return;
        }
        let state = self.replica.state();
        let knows = |id| state.announced.get(id).copied().unwrap_or(FeatureLevel::FIRST);
        let common = state.membership.members.keys().map(knows).min();
        let Some(to) = common.filter(|common| *common > state.level) else { return };
        tracing::info!(level = %to, "raising the store's feature level");
        if let Err(error) = self.propose(Command::Raise { to }, None).await {
            tracing::debug!(%error, "cannot raise the cluster's store format (feature level)");
        }
    }
}
