//! Pod teardown (sandbox, network, volumes) and final deletion.

use std::time::Duration;

use podium_types::Now;

use super::back_off::SETUP;
use super::container::State;
use super::interface::PodCommand;
use super::setup::SetupStep;
use super::stop::{LossCause, failed_kill};
use super::{Intent, PodLifecycle, Stage};

/// Retry interval for deleting the Pod object, since the cluster may temporarily have no leader.
const DELETE_RETRY: Duration = Duration::from_secs(10);

/// The pod teardown step that is next or in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TeardownStep {
    stage: TeardownStage,
    progress: Progress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TeardownStage {
    Sandbox,
    Network,
    Volumes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Due { at: Duration },
    Running,
}

/// The result of a successful teardown command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TeardownResult {
    Sandbox,
    Network,
    Volumes,
}

impl TeardownStep {
    /// The first teardown step. Later steps depend on the pod's desired state at that time.
    pub(super) fn first() -> Self {
        Self { stage: TeardownStage::Sandbox, progress: Progress::Due { at: Duration::ZERO } }
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        match self.progress {
            Progress::Due { at } => Some(at),
            Progress::Running => None,
        }
    }
}

impl PodLifecycle {
    /// Issues the command of the teardown step that is due. Returns false, because the pod's stage does not change.
    pub(super) fn drive_teardown(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        let Stage::Teardown(step) = &mut self.stage else { return false };
        let Progress::Due { at } = step.progress else { return false };
        if at > now.monotonic {
            return false;
        }
        step.progress = Progress::Running;
        out.push(match step.stage {
            TeardownStage::Sandbox => PodCommand::StopSandbox,
            TeardownStage::Network => PodCommand::DetachNetwork,
            TeardownStage::Volumes => PodCommand::RemoveVolumes,
        });
        false
    }

    /// Moves on to the next teardown step, or to the stage after teardown. Ignores the result of any other step.
    pub(super) fn on_torn_down(
        &mut self,
        done: TeardownResult,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Stage::Teardown(step) = &self.stage else { return };
        let step = *step;
        let next = match (step.stage, done) {
            _ if step.progress != Progress::Running => return,
            (TeardownStage::Sandbox, TeardownResult::Sandbox) => {
                self.end_all_alive(LossCause::Sandbox, now, out);
                self.fail_if_disrupted();
                self.sandbox_ready = false;
                Some(TeardownStage::Network)
            }
            // Keep the volumes of a pod that will restart, in this boot or the next.
            (TeardownStage::Network, TeardownResult::Network) => {
                (self.intent >= Intent::Finish).then_some(TeardownStage::Volumes)
            }
            (TeardownStage::Volumes, TeardownResult::Volumes) => None,
            (TeardownStage::Sandbox | TeardownStage::Network | TeardownStage::Volumes, _) => return,
        };
        self.retries.reset();
        self.stage = match next {
            Some(stage) => Stage::Teardown(TeardownStep {
                stage,
                progress: Progress::Due { at: Duration::ZERO },
            }),
            None => self.after_teardown(now, out),
        };
    }

    /// Returns the stage that follows teardown for the pod's intent, and records a pod that comes to rest.
    fn after_teardown(&mut self, now: Now, out: &mut Vec<PodCommand>) -> Stage {
        match self.intent {
            Intent::Run => Stage::Setup(SetupStep::first()),
            Intent::Halt => {
                self.persist(now, out);
                Stage::Halted
            }
            Intent::Finish => {
                self.close_unstarted();
                self.persist(now, out);
                Stage::Finished
            }
            Intent::Delete => {
                self.close_unstarted();
                Stage::Deleting { again_at: now.monotonic }
            }
        }
    }

    /// Records an Event for a failed teardown step, and schedules a retry with backoff.
    pub(super) fn on_teardown_failed(
        &mut self,
        message: &str,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        let Stage::Teardown(step) = &mut self.stage else { return };
        if step.progress != Progress::Running {
            return;
        }
        self.retries.raise(now.monotonic, now.monotonic);
        let delay = self.retries.current().map_or(SETUP.first, |(delay, _)| delay);
        step.progress = Progress::Due { at: now.monotonic.saturating_add(delay) };
        out.push(failed_kill(message));
    }

    /// Starts the deletion of a pod that had finished or was stopped for node shutdown, once it is deleted in the API.
    pub(super) fn begin_deletion_at_rest(&mut self, now: Now) -> bool {
        if self.intent < Intent::Delete {
            return false;
        }
        // A pod that was only halted still has its volumes.
        self.stage = if matches!(self.stage, Stage::Halted) {
            Stage::Teardown(TeardownStep::first())
        } else {
            Stage::Deleting { again_at: now.monotonic }
        };
        true
    }

    /// Requests the object's deletion if `is_due`, and drops the pod once the object is gone. Returns false: no
    /// further step can follow.
    pub(super) fn drive_deletion(
        &mut self,
        is_due: bool,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) -> bool {
        if self.removed {
            out.push(PodCommand::Forget);
            self.stage = Stage::Gone;
        } else if is_due {
            self.stage = Stage::Deleting { again_at: now.monotonic.saturating_add(DELETE_RETRY) };
            self.report(now, out);
            out.push(PodCommand::DeleteObject);
        }
        false
    }

    /// Marks containers that were waiting to start as done.
    fn close_unstarted(&mut self) {
        for container in &mut self.containers {
            if !container.is_alive() {
                container.state = State::Done;
            }
        }
    }
}
