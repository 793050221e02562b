//! OS installer, for a machine that booted from an installation medium or the network. [`crate::boot_origin`] chooses
//! its task.
//!
//! ```text
//!  Install ── drives settle ──► [`plan`] ──► [`child`] writes the disk ──► create STATE, save the config ──► reboot
//!                                  └── refused ──► maintenance mode, until the drives or the config change
//!  HandOver ── countdown ──► reboot into the installed disk
//!                  └── declined or failed ──► Wait, in maintenance mode
//! ```

use std::io::Read as _;
use std::process::{ChildStderr, Command, Stdio};
use std::time::Duration;

use podium_init::config::Machine;
use podium_init::hardware::Drive;
use podium_std_ext::format_chain;

use crate::boot_origin::{BootOrigin, Source, Task};
use crate::console::{info, warn};
use crate::disk::selection::Disk;
use crate::modules::ModuleLoader;

pub(crate) mod child;
pub(crate) mod plan;
mod target;

use plan::{InstallError, InstallPlan};

/// Settle time for disks. Those behind USB and RAID controllers appear one by one, and a later one may be a better
/// match or already have Podium.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Time before an installed disk is started: enough to read the screen and to type one word.
pub(crate) const HAND_OVER_DELAY: Duration = Duration::from_secs(10);

/// State of the installer.
#[derive(Debug, Default)]
pub(crate) struct Installer {
    pub(crate) task: Task,
    pub(crate) stage: Stage,
    /// The disk that the next attempt installs to, whatever it holds.
    confirmed: Option<Drive>,
}

/// Progress of the installer's task.
#[derive(Debug, Default)]
pub(crate) enum Stage {
    #[default]
    Idle,
    /// The task is carried out at this time.
    Due(Duration),
    Writing {
        pid: u32,
        disk: String,
        stderr: Option<ChildStderr>,
    },
    /// The installation is retried when the drives or the config change.
    Refused {
        reason: String,
        /// The disk whose confirmation would remove the obstacle.
        suggested_overwrite: Option<String>,
    },
}

/// Decides what a boot does with these disks, as if the disk `overwritten` were already blank.
pub(crate) fn choose_task(
    origin: BootOrigin,
    disks: &[Disk],
    machine: Option<&Machine>,
    overwritten: Option<&Drive>,
) -> Task {
    let mut disks = disks.to_vec();
    disks.retain(|disk| overwritten.is_none_or(|drive| drive.path != disk.path));
    if origin.source == Source::Medium {
        disks.iter_mut().for_each(plan::forget_empty_state);
    }
    origin.choose_task(&disks, machine)
}

impl Installer {
    /// Chooses the task again, after a change of the disks or the config. A disk that is being written is finished
    /// first.
    pub(crate) fn update_task(
        &mut self,
        origin: BootOrigin,
        disks: &[Disk],
        machine: Option<&Machine>,
    ) {
        if self.pid().is_none() {
            self.task = choose_task(origin, disks, machine, self.confirmed.as_ref());
            self.stage = Stage::Idle;
        }
    }

    /// Allows the next attempt to overwrite this disk.
    pub(crate) fn confirm(&mut self, drive: Option<Drive>) {
        self.confirmed = drive;
    }

    /// Schedules the task for when no new drive has appeared for a while.
    pub(crate) fn schedule(&mut self, now: Duration) {
        let is_hand_over = matches!(self.task, Task::HandOver(_));
        let delay = if is_hand_over { HAND_OVER_DELAY } else { SETTLE_TIME };
        if self.pid().is_none() {
            self.stage = Stage::Due(now.saturating_add(delay));
        }
    }

    /// Time at which the task is due.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        match self.stage {
            Stage::Due(at) => Some(at),
            Stage::Idle | Stage::Writing { .. } | Stage::Refused { .. } => None,
        }
    }

    /// Whether the task is due or in progress.
    pub(crate) fn is_busy(&self) -> bool {
        matches!(self.stage, Stage::Due(_) | Stage::Writing { .. })
    }

    /// PID of the installer process, if running.
    pub(crate) fn pid(&self) -> Option<u32> {
        match self.stage {
            Stage::Writing { pid, .. } => Some(pid),
            Stage::Idle | Stage::Due(_) | Stage::Refused { .. } => None,
        }
    }

    /// Starts the installer process, or records why it cannot.
    pub(crate) fn begin(&mut self, machine: &Machine, modules: &mut ModuleLoader) {
        match spawn(machine, self.confirmed.take(), modules) {
            Ok(stage) => self.stage = stage,
            Err(error) => {
                let overwrite = match &error {
                    InstallError::Target { cause, .. } => cause.suggest_overwrite(),
                    _ => None,
                };
                self.refuse(format_chain(&error), overwrite.map(str::to_owned));
            }
        }
    }

    /// Handles the exit of the installer process. Returns the target disk on success.
    pub(crate) fn exited(&mut self, succeeded: bool) -> Option<String> {
        let Stage::Writing { disk, stderr, .. } = std::mem::take(&mut self.stage) else {
            return None;
        };
        if succeeded {
            return Some(disk);
        }
        let mut message = String::new();
        if let Some(mut stderr) = stderr {
            let _ = stderr.read_to_string(&mut message);
        }
        self.refuse(format!("{disk}: {}", message.trim()), None);
        None
    }

    pub(crate) fn refuse(&mut self, reason: String, suggested_overwrite: Option<String>) {
        warn(&format!("not installed: {reason}"));
        self.stage = Stage::Refused { reason, suggested_overwrite };
    }
}

fn spawn(
    machine: &Machine,
    confirmed: Option<Drive>,
    modules: &mut ModuleLoader,
) -> Result<Stage, InstallError> {
    let overwrite = confirmed.as_ref().map(|drive| drive.path.as_str());
    let InstallPlan { drive, source, .. } = plan::make(machine, overwrite, modules)?;
    if confirmed.is_some_and(|confirmed| confirmed != drive) {
        return Err(InstallError::Replaced(drive.path));
    }
    info(&format!("installing to {drive}"));
    let mut command = Command::new("/init");
    command.args(["install", &drive.path, &source]).env_clear();
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    let mut child = crate::spawn::spawn(&mut command).map_err(InstallError::Spawn)?;
    Ok(Stage::Writing { pid: child.id(), disk: drive.path, stderr: child.stderr.take() })
}
