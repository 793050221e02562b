//! Periodic trimming of STATE and the data disks (the counterpart of fstrim.timer), which returns free blocks to an SSD
//! or a thin-provisioned disk.
//!
//! PID 1 only starts a process, [`child`], which decides whether a trim is due. A slow disk therefore never blocks
//! PID 1, and a shutdown ends the trim like any other process.
//!
//! An encrypted STATE is not trimmed, because its dm-crypt device passes on no discards: they would reveal which blocks
//! are free. Neither are the file systems of volumes, whose blocks must stay reserved.

use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::native;

use crate::console::warn;

pub(crate) mod child;

/// The argument of `init` that selects [`child::run`].
pub(crate) const ROLE: &str = "trim";
/// Uptime of the first check. The pods have started by then, and a machine that never runs for long is still trimmed.
const FIRST_CHECK: Duration = Duration::from_secs(60);
/// Minimum time between checks. Up to as much again is added at random, so that voters do not trim at the same time.
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// The timer that starts the trim process.
#[derive(Debug)]
pub(crate) struct TrimTimer {
    due: Duration,
    /// The process that is still running, if any.
    pid: Option<u32>,
}

impl Default for TrimTimer {
    fn default() -> Self {
        Self { due: FIRST_CHECK, pid: None }
    }
}

impl TrimTimer {
    pub(crate) fn next_wake(&self) -> Duration {
        self.due
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.pid
    }

    pub(crate) fn exited(&mut self) {
        self.pid = None;
    }

    /// Starts the process if a check is due. `may_start` is false without STATE and during a shutdown.
    pub(crate) fn tick(&mut self, now: Duration, may_start: bool) {
        if now < self.due {
            return;
        }
        self.due = now.saturating_add(CHECK_INTERVAL).saturating_add(pick_jitter());
        // A native machine's disk belongs to its host.
        if !may_start || self.pid.is_some() || native::is_native() {
            return;
        }
        let mut command = Command::new("/init");
        command.arg(ROLE).env_clear().stdin(Stdio::null());
        match crate::spawn::spawn(&mut command) {
            Ok(process) => self.pid = Some(process.id()),
            Err(error) => warn(&format!("cannot start the process that trims the disks: {error}")),
        }
    }
}

fn pick_jitter() -> Duration {
    let mut random = [0u8; 2];
    let _ = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::NONBLOCK);
    CHECK_INTERVAL.mul_f64(f64::from(u16::from_le_bytes(random)) / f64::from(u16::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_check_is_repeated_after_the_interval() {
        let mut timer = TrimTimer::default();
        timer.tick(FIRST_CHECK / 2, false);
        assert_eq!(timer.next_wake(), FIRST_CHECK);
        timer.tick(FIRST_CHECK, false);
        let wait = timer.next_wake() - FIRST_CHECK;
        assert!((CHECK_INTERVAL..=2 * CHECK_INTERVAL).contains(&wait), "{wait:?}");
        assert_eq!(timer.pid(), None);
    }
}
