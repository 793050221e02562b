//! What ends a boot that hangs before there is a watchdog: the first phases make what it takes to arm one.
//!
//! PID 1 ends when the alarm rings. That is a panic of the kernel, which keeps its log and starts the machine again. A signal does not
//! reach who is stuck inside the kernel; from that only a watchdog saves.
//!
//! Why unsafe: the kernel gives PID 1 no signal for which it has no handler, and one that hangs reads no descriptor.
#![allow(unsafe_code)]

use nix::libc::{self, c_int};
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::alarm;
use podium_init::flight_recorder::HUNG;

use crate::console::warn;

/// As long as watchdogs wait. What is done until then takes milliseconds, and a second on an emulated machine.
const SECONDS: u32 = 30;

/// From now on PID 1 has [`SECONDS`] to come to [`cancel`].
pub(crate) fn set() {
    // SAFETY: the handler calls `_exit` alone, which is async-signal-safe, and nothing else in this program uses this signal.
    match unsafe { signal(Signal::SIGALRM, SigHandler::Handler(ring)) } {
        Ok(_) => _ = alarm::set(SECONDS),
        Err(error) => warn(&format!("a boot that hangs at its beginning stays so: {error}")),
    }
}

/// The boot has come as far as the watchdog.
pub(crate) fn cancel() {
    alarm::cancel();
}

extern "C" fn ring(_: c_int) {
    // SAFETY: it does not return, and touches nothing of the process.
    unsafe { libc::_exit(HUNG.into()) }
}
