//! What the operator sees: one line per fact, with the time since the kernel started in front.
//!
//! A missing or blocked console must not stop the machine, so output goes through [`podium_init::stderr`]. The kernel's log
//! has the same lines, and from there the flight recorder ([`crate::recorder_supervisor`]).

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use podium_init::flight_recorder::kmsg::KmsgWriter;

static LOG: KmsgWriter = KmsgWriter::new("init");
static LAST_WARNING: Mutex<Option<String>> = Mutex::new(None);

/// Since the kernel started; goes on while the machine is suspended.
pub(crate) fn uptime() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// Prints one line.
pub(crate) fn say(text: &str) {
    let now = uptime().as_secs_f64();
    // One write per line: programs that share the console do not cut into it.
    let line = format!("[{now:8.3}] {text}\r\n");
    podium_init::stderr::write(line.as_bytes());
    // A test has no place in the log of its machine.
    if std::process::id() == 1 {
        LOG.say(text);
    }
}

/// Prints one line that asks for attention.
pub(crate) fn warn(text: &str) {
    say(&format!("!! {text}"));
    let warning = format!("after {} s: {text}", uptime().as_secs());
    *LAST_WARNING.lock().unwrap_or_else(PoisonError::into_inner) = Some(warning);
}

/// The last line that asked for attention, and when.
pub(crate) fn last_warning() -> Option<String> {
    LAST_WARNING.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

/// An error and what caused it, in one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(": ");
        text.push_str(&error.to_string());
        cause = error.source();
    }
    text
}
