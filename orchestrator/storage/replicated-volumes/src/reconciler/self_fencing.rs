//! Self-fencing: how the primary of a replicated volume stops writing when it can no longer do so safely. It kills the
//! volume's pods, releases the I/O that is queued for failed replicas (I/O holds), and closes the volume.
//!
//! If the volume does not close within a second, it is still in use and the sequence restarts.
//!
//! The order matters, because a held write may be acknowledged when the hold is released. No step needs the store, and
//! the new primary does not wait for any. A node that restarts midway finds a RAID member missing or still held, and
//! starts over.

use std::time::Duration;

use super::{PendingOperations, Session, VolumeReconciler};
use crate::interface::{DiskOperation, IoHoldOperation, ObservedVolume};
use crate::planted_bugs::{self, Bug};

/// Time allowed for killed pods to release their mounts.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before this node may become the primary again, so that a node with a bad disk does not retry in a tight loop.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// Why a primary is stopping its own access to the volume (self-fencing), and the step that it has reached.
#[derive(Debug, Clone, Copy)]
pub(super) struct SelfFencing {
    reason: &'static str,
    step: Step,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Kill,
    Abandon,
    Close { since: Duration },
}

impl SelfFencing {
    /// Returns the operation of the current step. Starts over by killing the pods if the volume has not closed in time.
    pub(super) fn next_operations(&mut self, now: Duration) -> PendingOperations {
        if matches!(self.step, Step::Close { since } if now >= since.saturating_add(CLOSE_TIMEOUT))
        {
            self.step = Step::Kill;
        }
        match self.step {
            Step::Kill => PendingOperations {
                disk: Vec::new(),
                io_holds: vec![IoHoldOperation::Kill(self.reason)],
            },
            Step::Abandon => {
                PendingOperations { disk: Vec::new(), io_holds: vec![IoHoldOperation::Abandon] }
            }
            Step::Close { .. } => {
                PendingOperations { disk: vec![DiskOperation::Close], io_holds: Vec::new() }
            }
        }
    }

    pub(super) fn advance(&mut self, completed: &IoHoldOperation, now: Duration) {
        match completed {
            IoHoldOperation::Kill(_) => self.step = Step::Abandon,
            IoHoldOperation::Abandon => self.step = Step::Close { since: now },
            IoHoldOperation::Reconnect(..) | IoHoldOperation::DropMember(_) => {}
        }
    }
}

impl VolumeReconciler {
    pub(super) fn self_fence(&mut self, reason: &'static str) {
        let step =
            if planted_bugs::active(Bug::AbandonBeforeKill) { Step::Abandon } else { Step::Kill };
        self.session.self_fence.get_or_insert(SelfFencing { reason, step });
    }

    /// Tracks how long I/O has been held (queued) for failed replicas, and self-fences if that lasts too long or the
    /// node is partitioned. Resets the session state once the volume is closed.
    pub(super) fn track_holds(
        &mut self,
        observed: &ObservedVolume,
        is_partitioned: &dyn Fn() -> bool,
        now: Duration,
    ) {
        let Some(open) = &observed.open_volume else {
            // Wait for operations in flight, which would otherwise affect the volume when it is next opened.
            let is_over = self.in_flight.io_hold.is_none()
                && !matches!(self.running_operation(), Some(DiskOperation::Open { .. }));
            if is_over {
                let session: Session = std::mem::take(&mut self.session);
                if session.self_fence.is_some() {
                    self.takeover_at = now.saturating_add(TAKEOVER_DELAY);
                }
            }
            return;
        };
        let is_reconnecting = |id| matches!(self.in_flight.io_hold, Some(IoHoldOperation::Reconnect(leg, _)) if leg == id);
        let peers = &mut self.session.peers;
        for id in open.raid_members.keys() {
            peers.entry(*id).or_default();
        }
        let holds = peers.iter_mut().filter_map(|(id, peer)| {
            peer.track_hold(open.raid_members.get(id), is_reconnecting(*id), now)
        });
        match holds.max() {
            // Fence only if I/O is held. Otherwise no other node has taken over, and the cluster may merely have lost
            // quorum.
            Some(_) if is_partitioned() => {
                self.self_fence("this node is cut off from the cluster, and another node may have taken over the volume");
            }
            Some(longest) if longest >= self.timings.max_hold => {
                self.self_fence("writes have hung for too long, and another node may have taken over the volume");
            }
            Some(_) | None => {}
        }
    }
}
