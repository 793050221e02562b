//! Early boot timeout: recovers from a hang in the phases that run before the watchdog can be armed.
//!
//! PID 1 exits on SIGALRM, so the kernel panics, saves its log and reboots. A signal cannot interrupt a process that is
//! stuck in the kernel; only a watchdog covers that case.
//!
//! Unsafe code installs the handler: the kernel delivers no signal to PID 1 without one, and a hung process cannot read
//! a signal descriptor.
#![allow(unsafe_code)]

use nix::libc::{self, c_int};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::alarm;
use podium_init::flight_recorder::HUNG;

use crate::console::warn;

/// Same as the watchdog timeout. The guarded phases take milliseconds, or a second under emulation.
const SECONDS: u32 = 30;

/// Starts the timer. PID 1 must call [`cancel`] within [`SECONDS`].
pub(crate) fn set() {
    // SAFETY: the handler calls `_exit` alone, which is async-signal-safe, and nothing else in this program uses this
    // signal.
    match unsafe { signal(Signal::SIGALRM, SigHandler::Handler(on_alarm)) } {
        Ok(_) => _ = alarm::set(SECONDS),
        Err(error) => warn(&format!(
            "cannot set the early boot timeout, so an early hang will not reboot the machine: {error}"
        )),
    }
}

/// Cancels the timer once the boot reaches the watchdog phase.
pub(crate) fn cancel() {
    alarm::cancel();
}

extern "C" fn on_alarm(_: c_int) {
    // SAFETY: `_exit` does not return and touches no process state.
    unsafe { libc::_exit(HUNG.into()) }
}
