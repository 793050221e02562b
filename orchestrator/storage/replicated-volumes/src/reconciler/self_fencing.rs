//! Self-fencing: how the primary of a replicated volume stops writing when it can no longer do so safely. It kills the volume's pods,
//! releases the I/O that is queued for failed replicas (I/O holds), and closes the volume.
//!
//! If the volume does not close within a second, it is still in use and the sequence restarts.
//!
//! The order matters, because a held write may be acknowledged when the hold is released. No step needs the store, and the new primary does
//! not wait for any. A node that restarts midway finds a RAID member missing or still held, and starts over.

use std::time::Duration;

use super::{PendingOperations, Session, VolumeReconciler};
use crate::interface::{DiskOperation, IoHoldOperation, ObservedVolume};
use crate::planted_bugs::{self, Bug};

/// Time allowed for killed pods to release their mounts.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before the next takeover, so that a primary with a bad disk does not spin.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// The reason for self-fencing and its current step.
#[derive(Debug, Clone, Copy)]
pub(super) struct SelfFencing {
    why: &'static str,
    step: Step,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Kill,
    Abandon,
    Close { since: Duration },
}

impl SelfFencing {
    pub(super) fn next(&mut self, now: Duration) -> PendingOperations {
        if matches!(self.step, Step::Close { since } if now >= since.saturating_add(CLOSE_TIMEOUT))
        {
            self.step = Step::Kill;
        }
        match self.step {
            Step::Kill => PendingOperations {
                works: Vec::new(),
                io_holds: vec![IoHoldOperation::Kill(self.why)],
            },
            Step::Abandon => {
                PendingOperations { works: Vec::new(), io_holds: vec![IoHoldOperation::Abandon] }
            }
            Step::Close { .. } => {
                PendingOperations { works: vec![DiskOperation::Close], io_holds: Vec::new() }
            }
        }
    }

    pub(super) fn note(&mut self, done: &IoHoldOperation, now: Duration) {
        match done {
            IoHoldOperation::Kill(_) => self.step = Step::Abandon,
            IoHoldOperation::Abandon => self.step = Step::Close { since: now },
            IoHoldOperation::Heal(..) | IoHoldOperation::GiveUp(_) => {}
        }
    }
}

impl VolumeReconciler {
    pub(super) fn self_fence(&mut self, why: &'static str) {
        let step =
            if planted_bugs::active(Bug::AbandonBeforeKill) { Step::Abandon } else { Step::Kill };
        self.session.self_fence.get_or_insert(SelfFencing { why, step });
    }

    /// Tracks the duration of I/O holds, and resets the session state once the volume is closed.
    pub(super) fn watch(
        &mut self,
        seen: &ObservedVolume,
        is_cut_off: &dyn Fn() -> bool,
        now: Duration,
    ) {
        let Some(open) = &seen.open else {
            // Wait for operations in flight, which would otherwise affect the volume when it is next opened.
            let is_over = self.in_flight.io_hold.is_none()
                && !matches!(self.work(), Some(DiskOperation::Open { .. }));
            if is_over && std::mem::take::<Session>(&mut self.session).self_fence.is_some() {
                self.takeover_at = now.saturating_add(TAKEOVER_DELAY);
            }
            return;
        };
        let heals =
            |id| matches!(self.in_flight.io_hold, Some(IoHoldOperation::Heal(leg, _)) if leg == id);
        let peers = &mut self.session.peers;
        open.raid_members.keys().for_each(|id| _ = peers.entry(*id).or_default());
        let holds = peers
            .iter_mut()
            .filter_map(|(id, peer)| peer.watch(open.raid_members.get(id), heals(*id), now));
        match holds.max() {
            // Fence only if I/O is held. Otherwise no other node has taken over, and the cluster may merely have lost quorum.
            Some(_) if is_cut_off() => {
                self.self_fence("this node is cut off from the cluster, and another node may have taken over the volume");
            }
            Some(longest) if longest >= self.timings.patience => {
                self.self_fence("writes have hung for too long, and another node may have taken over the volume");
            }
            Some(_) | None => {}
        }
    }
}
