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

use super::{Keeper, Session, Todo};
use crate::bugs::{self, Bug};
use crate::interface::{GateWork, Observed, Work};

/// Killed pods have let go of their mounts by then.
const AGAIN: Duration = Duration::from_secs(1);
/// Before the volume is taken anew, so that a writer with a bad disk does not spin.
const BREATH: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug, Clone, Copy)]
pub(super) struct Retreat {
    why: &'static str,
    step: Step,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Kill,
    Abandon,
    Close { since: Duration },
}

impl Retreat {
    pub(super) fn next(&mut self, now: Duration) -> Todo {
        if matches!(self.step, Step::Close { since } if now >= since.saturating_add(AGAIN)) {
            self.step = Step::Kill;
        }
        match self.step {
            Step::Kill => Todo { works: Vec::new(), gates: vec![GateWork::Kill(self.why)] },
            Step::Abandon => Todo { works: Vec::new(), gates: vec![GateWork::Abandon] },
            Step::Close { .. } => Todo { works: vec![Work::Close], gates: Vec::new() },
        }
    }

    pub(super) fn note(&mut self, done: &GateWork, now: Duration) {
        match done {
            GateWork::Kill(_) => self.step = Step::Abandon,
            GateWork::Abandon => self.step = Step::Close { since: now },
            GateWork::Heal(..) | GateWork::GiveUp(_) => {}
        }
    }
}

impl Keeper {
    pub(super) fn retreat(&mut self, why: &'static str) {
        let step = if bugs::active(Bug::AbandonBeforeKill) { Step::Abandon } else { Step::Kill };
        self.session.retreat.get_or_insert(Retreat { why, step });
    }

    /// Keeps the times of the gates, and forgets what was remembered of a volume that is closed.
    pub(super) fn watch(&mut self, seen: &Observed, is_cut_off: &dyn Fn() -> bool, now: Duration) {
        let Some(open) = &seen.open else {
            // What is still under way would meet the volume that is opened next.
            let is_over =
                self.lanes.gate.is_none() && !matches!(self.work(), Some(Work::Open { .. }));
            if is_over && std::mem::take::<Session>(&mut self.session).retreat.is_some() {
                self.take_at = now.saturating_add(BREATH);
            }
            return;
        };
        let heals = |id| matches!(self.lanes.gate, Some(GateWork::Heal(leg, _)) if leg == id);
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
