//! Watches work that the cluster carries out by itself.

use std::sync::Mutex;
use std::time::Duration;

use podium_client::exit::ExitReason;
use podium_std_ext::MutexExt as _;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) enum Observation<T> {
    /// What is going on. It is printed when it changes.
    Pending(String),
    Finished(T),
}

/// Polls `observe` until the work has finished, and prints each new state. The API server itself may restart, so most
/// errors are ignored, and the wait times out only after `stall_timeout` without any change. `advice` tells the user
/// how to go on after a timeout or an interruption.
pub(super) fn run<T>(
    advice: &str,
    stall_timeout: Duration,
    mut observe: impl FnMut() -> anyhow::Result<Observation<T>>,
) -> anyhow::Result<T> {
    explain_interruption(format!("The cluster continues. {advice}"))?;
    let mut printed_state = String::new();
    loop {
        let mut obstacle = printed_state.clone();
        let change = progress::until(stall_timeout, POLL_INTERVAL, || {
            match progress::silently(&mut observe) {
                Ok(Observation::Pending(state)) if state == printed_state || state.is_empty() => {
                    Ok(None)
                }
                Ok(observation) => Ok(Some(observation)),
                Err(error)
                    if [ExitReason::Denied, ExitReason::NotFound]
                        .contains(&ExitReason::of(&error)) =>
                {
                    Err(error)
                }
                Err(error) => {
                    obstacle = format!("{error:#}");
                    Ok(None)
                }
            }
        })?;
        match change {
            Some(Observation::Finished(result)) => return Ok(result),
            Some(Observation::Pending(state)) => printed_state = state,
            None => {
                return Err(ExitReason::Late
                    .because(format!("timed out: {obstacle}. The cluster continues. {advice}")));
            }
        }
        progress::note(&printed_state);
    }
}

/// Prints the note and exits, if the command is interrupted.
pub(super) fn explain_interruption(note: String) -> std::io::Result<()> {
    // A command that starts further work replaces its note.
    static NOTE: Mutex<Option<String>> = Mutex::new(None);
    if NOTE.lock_unpoisoned().replace(note).is_some() {
        return Ok(());
    }
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    std::thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            progress::note(NOTE.lock_unpoisoned().clone().unwrap_or_default());
            std::process::exit(128 + signal);
        }
    });
    Ok(())
}
