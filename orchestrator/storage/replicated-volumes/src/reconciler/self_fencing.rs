//! A writer that cannot go on: it kills its pods, lets its gates go, and closes the volume.
//!
//! ```text
//!   Kill ──► Abandon ──► Close ──► closed
//!    ▲                     │ not within a second: somebody still has it
//!    └─────────────────────┘
//! ```
//!
//! In this order, since a write that waits in a gate may be acknowledged when the gate lets go. None of it needs the store, and the
//! successor does not wait for it. A node that is restarted in the middle finds a leg missing or still held, and begins again.

use std::time::Duration;

use super::{PendingOperations, Session, VolumeReconciler};
use crate::interface::{DiskOperation, IoHoldOperation, ObservedVolume};
use crate::planted_bugs::{self, Bug};

/// Killed pods have let go of their mounts by then.
const AGAIN: Duration = Duration::from_secs(1);
/// Before the volume is taken anew, so that a writer with a bad disk does not spin.
const BREATH: Duration = Duration::from_secs(1);

/// See the module.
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
        if matches!(self.step, Step::Close { since } if now >= since.saturating_add(AGAIN)) {
            self.step = Step::Kill;
        }
        match self.step {
            Step::Kill => PendingOperations {
                works: Vec::new(),
                gates: vec![IoHoldOperation::Kill(self.why)],
            },
            Step::Abandon => {
                PendingOperations { works: Vec::new(), gates: vec![IoHoldOperation::Abandon] }
            }
            Step::Close { .. } => {
                PendingOperations { works: vec![DiskOperation::Close], gates: Vec::new() }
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
    pub(super) fn retreat(&mut self, why: &'static str) {
        let step =
            if planted_bugs::active(Bug::AbandonBeforeKill) { Step::Abandon } else { Step::Kill };
        self.session.retreat.get_or_insert(SelfFencing { why, step });
    }

    /// Keeps the times of the gates, and forgets what was remembered of a volume that is closed.
    pub(super) fn watch(
        &mut self,
        seen: &ObservedVolume,
        is_cut_off: &dyn Fn() -> bool,
        now: Duration,
    ) {
        let Some(open) = &seen.open else {
            // What is still under way would meet the volume that is opened next.
            let is_over = self.lanes.gate.is_none()
                && !matches!(self.work(), Some(DiskOperation::Open { .. }));
            if is_over && std::mem::take::<Session>(&mut self.session).retreat.is_some() {
                self.take_at = now.saturating_add(BREATH);
            }
            return;
        };
        let heals =
            |id| matches!(self.lanes.gate, Some(IoHoldOperation::Heal(leg, _)) if leg == id);
        let peers = &mut self.session.peers;
        open.legs.keys().for_each(|id| _ = peers.entry(*id).or_default());
        let holds = peers
            .iter_mut()
            .filter_map(|(id, peer)| peer.watch(open.legs.get(id), heals(*id), now));
        match holds.max() {
            // Without a gate that holds nobody else has it, and this may be a cluster that has only lost its quorum.
            Some(_) if is_cut_off() => {
                self.retreat("this node is cut off, and another may have it");
            }
            Some(longest) if longest >= self.timings.patience => {
                self.retreat("its writes have hung for too long, and another node may have it");
            }
            Some(_) | None => {}
        }
    }
}
