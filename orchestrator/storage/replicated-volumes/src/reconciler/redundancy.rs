//! Delays the mount of a replicated volume until enough replicas are in sync (rule 6 in the crate documentation).
//!
//! When a node opens a volume, only its own replica is in sync, so the mount waits for the other replicas to rejoin:
//!
//! | state of the volume | the mount waits |
//! |---|---|
//! | fewer replicas in sync than its minimum | without a limit |
//! | first epoch, one replica in sync, another can rejoin | without a limit |
//! | a replica can rejoin | for at most [`Timings::rejoin_timeout`](crate::Timings::rejoin_timeout) |

use std::time::Duration;

use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};

use super::ReconcilePass;
use crate::interface::{DiskOperation, MountRequest, OpenVolume, RaidMemberState};
use crate::planted_bugs::{self, Bug};

/// How long a volume stays open after a mount request has timed out; the agent retries within half of this time.
/// Reopening the volume would make the secondary replicas stale again, so a mount would never succeed if their rejoin
/// takes longer than one request.
const LINGER: Duration = Duration::from_secs(60);

/// Mount requests since the volume was opened.
#[derive(Debug, Default)]
pub(super) struct MountState {
    was_mounted: bool,
    waiting: Option<Wait>,
}

/// The times at which a mount request had to wait for more in-sync replicas.
#[derive(Debug, Clone, Copy)]
struct Wait {
    first: Duration,
    latest: Duration,
}

impl MountState {
    pub(super) fn cancel(&mut self) {
        self.waiting = None;
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    pub(super) fn expects_retry(&self, now: Duration) -> bool {
        self.waiting.is_some_and(|wait| now < wait.latest.saturating_add(LINGER))
    }
}

/// The message for a pod whose mount is waiting for more in-sync replicas.
pub(super) fn describe_wait(volume: &ReplicatedVolume) -> String {
    let (in_sync, replicas) = (volume.in_sync().count(), volume.spec.replicas);
    let state = format!("waiting for replicas: {in_sync} of {replicas} are in sync");
    match volume.min_in_sync() {
        1 => state,
        minimum => format!("{state}, and minInSyncCopies is {minimum}"),
    }
}

impl ReconcilePass<'_> {
    /// Whether the volume has fewer in-sync replicas than its minimum. The default minimum needs no check, because
    /// Linux RAID (md) acknowledges no write without a member.
    pub(super) fn is_below_minimum(&self) -> bool {
        self.volume.in_sync().count().max(1) < self.volume.min_in_sync()
    }

    /// Returns whether pods' writes would reach too few replicas once the I/O that is held (queued) for stale replicas
    /// is released.
    pub(super) fn must_stop_writes(&self, open: &OpenVolume) -> bool {
        let is_writable =
            open.mounted || self.reconciler.running_operation() == Some(&DiskOperation::Mount);
        is_writable && self.is_below_minimum() && !planted_bugs::active(Bug::WriteBelowMinimum)
    }

    /// The number of replicas that must stay in sync when the primary chooses to drop one.
    pub(super) fn required_replicas(&self) -> usize {
        if self.is_wanted() { self.volume.min_in_sync() } else { 1 }
    }

    /// Plans the mount for a pending request once no replica is damaged, the minimum is in sync, and no rejoin is
    /// awaited. Until then, records that the request is waiting.
    pub(super) fn mount_when_redundant(&mut self, open: &OpenVolume) {
        if open.mounted {
            self.reconciler.session.mount = MountState { was_mounted: true, waiting: None };
        }
        if !self.reconciler.is_requested(MountRequest::Mount) {
            return;
        }
        let now = self.now.monotonic;
        let since = self.reconciler.session.mount.waiting.map_or(now, |wait| wait.first);
        let has_damage =
            open.raid_members.values().any(|member| member.state == RaidMemberState::Damaged);
        if has_damage || self.is_below_minimum() || self.awaits_rejoin(since) {
            self.reconciler.session.mount.waiting = Some(Wait { first: since, latest: now });
        } else if self.volume.status.serving && self.reconciler.store.pending.is_none() {
            // A pending commit could still clear `serving`, which lets another node take the volume.
            self.operations.disk.push(DiskOperation::Mount);
        }
    }

    /// Whether the first mount, which has waited since `since`, should keep waiting for a stale replica that can
    /// rejoin. A new volume waits without a time limit.
    fn awaits_rejoin(&self, since: Duration) -> bool {
        let volume = self.volume;
        let can_rejoin = |replica: &CopyOrder| {
            let status = volume.status.copy(replica.id);
            !volume.is_in_sync(replica.id)
                && status.was_in_sync
                && !status.hung
                && status.phase == Some(AllotmentPhase::Ready)
                && !self.is_detached(replica.id)
                && !(self.is_down)(&replica.node_name)
        };
        let is_new = volume.status.epoch == 1 && volume.in_sync().count() == 1;
        !self.reconciler.session.mount.was_mounted
            && (is_new
                || self.now.monotonic
                    < since.saturating_add(self.reconciler.timings.rejoin_timeout))
            && volume.spec.members().any(can_rejoin)
    }

    /// Whether the volume must be closed for a snapshot although pods wait for it. The primary's replica is read only
    /// while the volume is mounted or closed, and a volume that cannot be mounted still needs its backups.
    pub(super) fn yields_to_snapshot(&self) -> bool {
        let id = self.own_replica.id;
        self.is_below_minimum() && self.volume.is_in_sync(id) && self.snapshot_due(id).is_some()
    }
}
