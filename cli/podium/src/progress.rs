//! Progress messages on stderr for operations that take over a second, and a polling helper.
//!
//! A terminal gets a transient line with the elapsed seconds. Other outputs get the line once, and its details every
//! ten seconds.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use podium_std_ext::MutexExt as _;

use crate::output::sanitize;

/// Operations faster than this show no progress.
const QUIET: Duration = Duration::from_secs(1);
/// Moves to the start of the line and clears it (ECMA-48, EL).
const CLEAR: &str = "\r\x1b[K";

/// Whether progress is being shown. Only the outermost operation shows it.
static IS_REPORTING: AtomicBool = AtomicBool::new(false);

/// Sets one of the details of the operation whose progress is being shown.
pub(crate) fn set_detail(topic: &'static str, detail: &str) {
    let separator = if detail.is_empty() { "" } else { "; " };
    lock_details().insert(topic, format!("{separator}{}", sanitize(detail)));
}

fn lock_details() -> MutexGuard<'static, BTreeMap<&'static str, String>> {
    static DETAILS: Mutex<BTreeMap<&'static str, String>> = Mutex::new(BTreeMap::new());
    DETAILS.lock_unpoisoned()
}

/// Prints a permanent progress line.
pub(crate) fn note(message: impl AsRef<str>) {
    let mut stderr = std::io::stderr();
    let clear = if stderr.is_terminal() { CLEAR } else { "" };
    // A closed stderr must not abort the operation.
    let _ = stderr.write_all(format!("{clear}{}\n", sanitize(message.as_ref())).as_bytes());
}

/// Runs `work` and shows `activity` if it is slow. Print results afterwards, and intermediate steps with [`note`].
pub(crate) fn during<T>(activity: &str, work: impl FnOnce() -> T) -> T {
    let is_nested = IS_REPORTING.swap(true, Ordering::Relaxed);
    if is_nested {
        return work();
    }
    std::thread::scope(|scope| {
        // Dropping the sender stops the reporter, also if `work` panics.
        let (stop_sender, stop_receiver) = mpsc::channel::<()>();
        let reporter = scope.spawn(move || {
            let is_still_running =
                || stop_receiver.recv_timeout(QUIET) == Err(RecvTimeoutError::Timeout);
            let is_terminal = std::io::stderr().is_terminal();
            let _ = write_updates(&mut std::io::stderr(), is_terminal, activity, is_still_running);
        });
        let result = work();
        drop(stop_sender);
        let _ = reporter.join();
        lock_details().clear();
        IS_REPORTING.store(false, Ordering::Relaxed);
        result
    })
}

/// Runs `work` without progress output, for when something else owns the screen.
pub(crate) fn silently<T>(work: impl FnOnce() -> T) -> T {
    let before = IS_REPORTING.swap(true, Ordering::Relaxed);
    let result = work();
    IS_REPORTING.store(before, Ordering::Relaxed);
    result
}

/// Polls `poll` every `interval` until it returns a value or an error. Returns `None` after `timeout`.
pub(crate) fn until<T>(
    timeout: Duration,
    interval: Duration,
    mut poll: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let started = Instant::now();
    loop {
        let result = poll()?;
        if result.is_some() || started.elapsed() >= timeout {
            return Ok(result);
        }
        std::thread::sleep(interval);
    }
}

/// Writes progress updates. `is_still_running` blocks for a second or until the work finishes.
fn write_updates(
    out: &mut impl Write,
    is_terminal: bool,
    activity: &str,
    mut is_still_running: impl FnMut() -> bool,
) -> std::io::Result<()> {
    let mut seconds = 0;
    while is_still_running() {
        seconds += 1;
        let details: String = lock_details().values().map(String::as_str).collect();
        let line = format!("{activity}… {seconds} s{details}");
        if is_terminal {
            // A line that wraps cannot be cleared.
            let columns = usize::from(console::Term::stderr().size().1).saturating_sub(1);
            out.write_all(format!("{CLEAR}{line:.columns$}").as_bytes())?;
        } else if seconds % 10 == 0 && !details.is_empty() {
            writeln!(out, "{line}")?;
        } else if seconds == 1 {
            writeln!(out, "{activity}…")?;
        }
    }
    if is_terminal && seconds > 0 {
        out.write_all(CLEAR.as_bytes())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(is_terminal: bool, seconds: u8) -> String {
        let (mut out, mut left) = (Vec::new(), 0..seconds);
        write_updates(&mut out, is_terminal, "asking", || left.next().is_some()).expect("written");
        String::from_utf8(out).expect("text").replace(CLEAR, "|")
    }

    #[test]
    fn progress_is_silent_when_fast_and_one_line_in_logs() {
        assert_eq!(told(true, 0), "");
        assert_eq!(told(false, 0), "");
        assert_eq!(told(false, 3), "asking…\n");
        assert_eq!(told(true, 2), "|asking… 1 s|asking… 2 s|");
    }

    #[test]
    fn polling_ends_on_value_error_or_timeout() {
        let mut looks = 0;
        let third = until(Duration::MAX, Duration::ZERO, || {
            looks += 1;
            Ok((looks == 3).then_some(looks))
        });
        assert_eq!(third.expect("no error"), Some(3));
        assert_eq!(until(Duration::ZERO, Duration::ZERO, || Ok(None::<()>)).expect("late"), None);
        assert!(until::<()>(Duration::MAX, Duration::ZERO, || anyhow::bail!("no")).is_err());
    }
}
