//! Graceful machine shutdown: a pure state machine for the sequence, and the system calls that perform it.
//!
//! ```text
//!  Draining ── node exited or grace expired ──► Terminating ── all exited or timeout ──► Killing ──► Done
//! ```
//!
//! In Draining the node terminates its pods gracefully. Terminating sends SIGTERM to all other processes, and Killing
//! sends SIGKILL. PID 1 then releases held I/O on replicated volumes, records the reason in the flight recorder,
//! unmounts and syncs the file systems, and reboots or powers off.

mod file_systems;
mod replicated_volumes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use podium_init::flight_recorder::{FOLDER, current_boot_id, record_shutdown};
use podium_init::native;
use podium_init::protocol::ShutdownKind;
use rustix::system::{RebootCommand, reboot};

use crate::console::{info, warn};
use crate::disk::partition_table;

/// Time for the remaining non-pod processes to flush their data after SIGTERM.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(5);
/// A process that survives SIGKILL this long is stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);

/// Input to the shutdown state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The node has exited, or there is no node to drain.
    NodeGone,
    /// No process is left but PID 1.
    NothingLeft,
    /// A timer fired.
    Tick,
}

/// Action requested by the shutdown state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// SIGTERM to every process.
    Terminate,
    /// SIGKILL to every process.
    Kill,
    /// Unmount, then reboot or power off.
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Draining { until: Duration },
    Terminating { until: Duration },
    Killing { until: Duration },
    Done,
}

/// A shutdown in progress.
#[derive(Clone, Debug)]
pub(crate) struct Shutdown {
    pub(crate) kind: ShutdownKind,
    reason: String,
    /// Devices to wipe at the end, in order.
    pub(crate) wipes: Vec<PathBuf>,
    stage: Stage,
}

impl Shutdown {
    /// Begins with draining, for at most `grace`.
    pub(crate) fn begin(now: Duration, kind: ShutdownKind, reason: &str, grace: Duration) -> Self {
        Self {
            kind,
            reason: reason.to_owned(),
            wipes: Vec::new(),
            stage: Stage::Draining { until: now.saturating_add(grace) },
        }
    }

    /// Returns the shutdown reason to record for the next boot.
    fn end(&self) -> String {
        match self.kind {
            ShutdownKind::Reboot => self.reason.clone(),
            ShutdownKind::PowerOff => format!("powered off: {}", self.reason),
        }
    }

    /// Time of the next [`Event::Tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        match self.stage {
            Stage::Draining { until } | Stage::Terminating { until } | Stage::Killing { until } => {
                Some(until)
            }
            Stage::Done => None,
        }
    }

    /// Advances the shutdown through draining, SIGTERM and SIGKILL. Returns the action that starts the next stage, if
    /// the event ends the current one.
    pub(crate) fn step(&mut self, now: Duration, event: Event) -> Option<Action> {
        match (self.stage, event) {
            (Stage::Draining { until }, Event::Tick) if now < until => None,
            (Stage::Draining { .. }, Event::NodeGone | Event::Tick) => {
                self.stage = Stage::Terminating { until: now.saturating_add(TERMINATE_TIMEOUT) };
                Some(Action::Terminate)
            }
            (Stage::Terminating { until }, Event::Tick) if now < until => None,
            (Stage::Terminating { .. }, Event::Tick) => {
                self.stage = Stage::Killing { until: now.saturating_add(KILL_TIMEOUT) };
                Some(Action::Kill)
            }
            (Stage::Killing { until }, Event::Tick) if now < until => None,
            (Stage::Killing { .. }, Event::Tick)
            | (
                Stage::Draining { .. } | Stage::Terminating { .. } | Stage::Killing { .. },
                Event::NothingLeft,
            ) => {
                self.stage = Stage::Done;
                Some(Action::Finish)
            }
            (Stage::Terminating { .. } | Stage::Killing { .. } | Stage::Done, Event::NodeGone)
            | (Stage::Done, Event::NothingLeft | Event::Tick) => None,
        }
    }
}

/// Sends a signal to every process but PID 1.
pub(crate) fn signal_all(signal: Signal) {
    let _ = kill(Pid::from_raw(-1), signal);
}

/// Records the reason, unmounts and syncs file systems, and reboots or powers off. Returns only if reboot(2) fails.
pub(crate) fn finish(shutdown: &Shutdown) {
    replicated_volumes::release_gates();
    record_reason(&shutdown.end());
    file_systems::close();
    if native::is_native() {
        exit_native(shutdown);
    }
    for device in &shutdown.wipes {
        match partition_table::wipe(device) {
            Ok(()) => info(&format!("{} is blank", device.display())),
            Err(error) => warn(&format!("cannot wipe {}: {error}", device.display())),
        }
    }
    let command = match shutdown.kind {
        ShutdownKind::Reboot => {
            info("rebooting");
            RebootCommand::Restart
        }
        ShutdownKind::PowerOff => {
            info("powering off");
            RebootCommand::PowerOff
        }
    };
    podium_init::stderr::flush();
    if let Err(error) = reboot(command) {
        warn(&format!("cannot reboot or power off: {error}"));
    }
}

/// A native machine may not call reboot(2). Its provider acts on the exit code.
fn exit_native(shutdown: &Shutdown) -> ! {
    let (action, code) = match shutdown.kind {
        ShutdownKind::PowerOff => ("powering off", 0),
        ShutdownKind::Reboot if shutdown.wipes.is_empty() => ("rebooting", native::EXIT_REBOOT),
        ShutdownKind::Reboot => ("rebooting with a blank disk", native::EXIT_WIPE),
    };
    info(action);
    podium_init::stderr::flush();
    std::process::exit(code)
}

/// Records the shutdown reason in the flight recorder. Does nothing without STATE.
fn record_reason(reason: &str) {
    if let Err(error) = record_shutdown(Path::new(FOLDER), &current_boot_id(), reason) {
        warn(&format!("cannot record the shutdown reason: {error}"));
    }
}

/// Installs a panic hook that prints the panic and exits PID 1. The kernel then panics, saves its log and reboots after
/// a few seconds. A working machine matters more than any state in PID 1.
pub(crate) fn reboot_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let reason = format!("init has a bug: {panic}");
        warn(&reason);
        podium_init::stderr::flush();
        record_reason(&reason);
        signal_all(Signal::SIGKILL);
        replicated_volumes::release_gates();
        file_systems::sync();
        std::process::exit(1);
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn shutdown_skips_sigkill_if_processes_exit_in_time() {
        let mut shutdown = Shutdown::begin(at(0), ShutdownKind::PowerOff, "a test", at(60));
        assert_eq!(shutdown.step(at(1), Event::Tick), None);
        assert_eq!(shutdown.step(at(2), Event::NodeGone), Some(Action::Terminate));
        assert_eq!(shutdown.step(at(3), Event::NothingLeft), Some(Action::Finish));
        assert_eq!(shutdown.next_wake(), None);
    }

    #[test]
    fn shutdown_completes_even_if_processes_hang() {
        let mut shutdown = Shutdown::begin(at(0), ShutdownKind::Reboot, "a test", at(60));
        let mut actions = Vec::new();
        while let Some(now) = shutdown.next_wake() {
            actions.extend(shutdown.step(now, Event::Tick));
        }
        assert_eq!(actions, [Action::Terminate, Action::Kill, Action::Finish]);
    }

    #[test]
    fn shutdown_waits_for_pod_grace_period() {
        let mut shutdown = Shutdown::begin(at(0), ShutdownKind::Reboot, "a test", at(60));
        assert_eq!(shutdown.step(at(59), Event::Tick), None);
        assert_eq!(shutdown.step(at(60), Event::Tick), Some(Action::Terminate));
        assert_eq!(shutdown.step(at(61), Event::NodeGone), None);
    }

    #[test]
    fn recorded_reason_distinguishes_reboot_from_power_off() {
        let end = |kind, reason| Shutdown::begin(at(0), kind, reason, at(60)).end();
        assert_eq!(end(ShutdownKind::Reboot, "upgrade to 0.2.0"), "upgrade to 0.2.0");
        let off = end(ShutdownKind::PowerOff, "the power button");
        assert_eq!(off, "powered off: the power button");
    }

    #[test]
    fn largest_grace_period_saturates() {
        let shutdown = Shutdown::begin(KILL_TIMEOUT, ShutdownKind::Reboot, "test", Duration::MAX);
        assert_eq!(shutdown.next_wake(), Some(Duration::MAX));
    }
}
