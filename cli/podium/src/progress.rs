//! Progress messages on stderr for operations that take over a second, and a polling helper.
//!
//! A terminal gets a transient line with the elapsed seconds. Other outputs get the line once, and its details every ten seconds.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::output::sanitize;

/// Operations faster than this show no progress.
const QUIET: Duration = Duration::from_secs(1);
/// Moves to the start of the line and clears it (ECMA-48, EL).
const CLEAR: &str = "\r\x1b[K";

/// Whether progress is being shown. Only the outermost operation shows it.
static TELLING: AtomicBool = AtomicBool::new(false);

/// Sets one of the details of the operation whose progress is being shown.
pub(crate) fn set_detail(topic: &'static str, detail: &str) {
    lock_details().insert(topic, format!("; {}", sanitize(detail)));
}

fn lock_details() -> MutexGuard<'static, BTreeMap<&'static str, String>> {
    static DETAILS: Mutex<BTreeMap<&'static str, String>> = Mutex::new(BTreeMap::new());
    DETAILS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Prints a permanent progress line.
pub(crate) fn note(words: impl AsRef<str>) {
    let mut error = std::io::stderr();
    let clear = if error.is_terminal() { CLEAR } else { "" };
    // A closed stderr must not abort the operation.
    let _ = error.write_all(format!("{clear}{}\n", sanitize(words.as_ref())).as_bytes());
}

/// Runs `work` and shows `what` if it is slow. Print results afterwards, and intermediate steps with [`note`].
pub(crate) fn during<T>(what: &str, work: impl FnOnce() -> T) -> T {
    let (done, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let tells = !TELLING.swap(true, Ordering::Relaxed);
        let teller = tells.then(|| {
            scope.spawn(move || {
                let goes_on = || ended.recv_timeout(QUIET) == Err(RecvTimeoutError::Timeout);
                let _ =
                    tell(&mut std::io::stderr(), std::io::stderr().is_terminal(), what, goes_on);
            })
        });
        let result = work();
        drop(done);
        if let Some(teller) = teller {
            let _ = teller.join();
            lock_details().clear();
            TELLING.store(false, Ordering::Relaxed);
        }
        result
    })
}

/// Runs `work` without progress output, for when something else owns the screen.
pub(crate) fn silently<T>(work: impl FnOnce() -> T) -> T {
    let before = TELLING.swap(true, Ordering::Relaxed);
    let result = work();
    TELLING.store(before, Ordering::Relaxed);
    result
}

/// Polls `look` every `pause` until it returns a value or an error. Returns `None` after `limit`.
pub(crate) fn until<T>(
    limit: Duration,
    pause: Duration,
    mut look: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let begun = Instant::now();
    loop {
        let found = look()?;
        if found.is_some() || begun.elapsed() >= limit {
            return Ok(found);
        }
        std::thread::sleep(pause);
    }
}

/// Writes progress updates. `goes_on` blocks for a second or until the work finishes.
fn tell(
    out: &mut impl Write,
    is_terminal: bool,
    what: &str,
    mut goes_on: impl FnMut() -> bool,
) -> std::io::Result<()> {
    let mut seconds = 0;
    while goes_on() {
        seconds += 1;
        let details: String = lock_details().values().map(String::as_str).collect();
        let line = format!("{what}… {seconds} s{details}");
        if is_terminal {
            // A line that wraps cannot be cleared.
            let columns = usize::from(console::Term::stderr().size().1).saturating_sub(1);
            out.write_all(format!("{CLEAR}{line:.columns$}").as_bytes())?;
        } else if seconds % 10 == 0 && !details.is_empty() {
            writeln!(out, "{line}")?;
        } else if seconds == 1 {
            writeln!(out, "{what}…")?;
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
        tell(&mut out, is_terminal, "asking", || left.next().is_some()).expect("written");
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
