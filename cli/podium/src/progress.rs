//! Whatever takes longer than a second says on standard error what it is doing; and the one way to wait for something.
//!
//! A terminal gets a line that counts the seconds and goes away; anything else gets the line once.

use std::io::{IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::output::harmless;

/// What is done sooner needs no words.
const QUIET: Duration = Duration::from_secs(1);
/// Back to the start of the line, and clears it (ECMA-48, EL).
const CLEAR: &str = "\r\x1b[K";

/// One thing is told at a time, the outermost.
static TELLING: AtomicBool = AtomicBool::new(false);

/// A step on the way, which stays on the screen.
pub(crate) fn note(words: impl AsRef<str>) {
    let mut error = std::io::stderr();
    let clear = if error.is_terminal() { CLEAR } else { "" };
    // Who does not read this still wants the work done.
    let _ = error.write_all(format!("{clear}{}\n", harmless(words.as_ref())).as_bytes());
}

/// Does `work`, and says `what` if it takes long: "asking the cluster". Results are printed after it, steps by [`note`].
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
            TELLING.store(false, Ordering::Relaxed);
        }
        result
    })
}

/// Does `work` while nothing is told: the screen is somebody else's.
pub(crate) fn silently<T>(work: impl FnOnce() -> T) -> T {
    let before = TELLING.swap(true, Ordering::Relaxed);
    let result = work();
    TELLING.store(before, Ordering::Relaxed);
    result
}

/// Looks after each `pause` until `look` finds something, or fails. `None`: not within `limit`.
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

/// `goes_on` returns after a second, or when the work is done.
fn tell(
    out: &mut impl Write,
    is_terminal: bool,
    what: &str,
    mut goes_on: impl FnMut() -> bool,
) -> std::io::Result<()> {
    let mut seconds = 0;
    while goes_on() {
        seconds += 1;
        if is_terminal {
            out.write_all(format!("{CLEAR}{what}… {seconds} s").as_bytes())?;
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
    fn what_is_quick_says_nothing_and_a_log_gets_one_line() {
        assert_eq!(told(true, 0), "");
        assert_eq!(told(false, 0), "");
        assert_eq!(told(false, 3), "asking…\n");
        assert_eq!(told(true, 2), "|asking… 1 s|asking… 2 s|");
    }

    #[test]
    fn waiting_ends_with_what_is_found_with_an_error_or_at_the_limit() {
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
