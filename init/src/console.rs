//! Console logging for PID 1: one line per message, prefixed with the uptime.
//!
//! A missing or blocked console must not stall the machine, so output goes through [`podium_init::stderr`]. Each line
//! is also written to the kernel log, where the flight recorder ([`crate::recorder_supervisor`]) reads it.

use std::sync::Mutex;
use std::time::Duration;

use podium_init::flight_recorder::kmsg::KmsgWriter;
use podium_std_ext::MutexExt as _;

static LOG: KmsgWriter = KmsgWriter::new("init");
static LAST_WARNING: Mutex<Option<String>> = Mutex::new(None);

/// Time since the kernel started, including time spent suspended.
pub(crate) fn uptime() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// Prints one line.
pub(crate) fn info(text: &str) {
    let now = uptime().as_secs_f64();
    // One write per line, so that other processes' output cannot interleave with it.
    let line = format!("[{now:8.3}] {text}\r\n");
    podium_init::stderr::write(line.as_bytes());
    // Tests must not write to the host's kernel log.
    if std::process::id() == 1 {
        LOG.log(text);
    }
}

/// Prints a warning.
pub(crate) fn warn(text: &str) {
    info(&format!("!! {text}"));
    let warning = format!("after {} s: {text}", uptime().as_secs());
    *LAST_WARNING.lock_unpoisoned() = Some(warning);
}

/// Returns the most recent warning, with its uptime.
pub(crate) fn last_warning() -> Option<String> {
    LAST_WARNING.lock_unpoisoned().clone()
}
