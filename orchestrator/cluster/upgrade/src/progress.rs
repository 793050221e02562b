//! The results and the retry timer of the work on one upgrade request. They are kept only in memory.

use std::time::Duration;

use podium_types::time::InstantExt as _;
use podium_types::{OsOrder, OsRefusal};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::receive::ReceiveError;

/// Initial retry backoff, doubled after each failure.
const RETRY_MIN: Duration = Duration::from_secs(10);
/// Maximum retry backoff.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Progress of the current upgrade request.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) order: Option<OsOrder>,
    /// The running task that stages the image, if any.
    pub(crate) work: JoinSet<Result<(), ReceiveError>>,
    pub(crate) refusals: Vec<OsRefusal>,
    /// Whether a check of the image in the inactive slot has been attempted.
    was_check_attempted: bool,
    /// The error that blocks progress.
    pub(crate) last_error: String,
    backoff: Duration,
    /// Earliest time of the next attempt.
    pub(crate) due: Option<Instant>,
}

impl Progress {
    /// Sets the current upgrade request, and resets progress if it has changed.
    pub(crate) fn follow(&mut self, order: Option<OsOrder>) {
        if self.order != order {
            *self = Self { order, ..Self::default() };
        }
    }

    pub(crate) fn is_due(&self) -> bool {
        self.work.is_empty() && self.due.is_none_or(|due| due <= Instant::now())
    }

    pub(crate) fn reset(&mut self) {
        *self = Self { order: self.order.take(), ..Self::default() };
    }

    /// Whether the checks have been evaluated for the image in the inactive slot. An error leaves them undecided.
    pub(crate) fn is_checked(&self) -> bool {
        self.was_check_attempted && self.last_error.is_empty()
    }

    pub(crate) fn is_check_due(&self) -> bool {
        self.work.is_empty() && (!self.was_check_attempted || self.is_due())
    }

    pub(crate) fn record_check(&mut self, result: Result<(), ReceiveError>) {
        match result {
            Ok(()) => self.reset(),
            Err(error) => self.back_off(error),
        }
        self.was_check_attempted = true;
    }

    /// Records a failure and schedules a retry.
    pub(crate) fn back_off(&mut self, error: ReceiveError) {
        let (refusals, last_error) = match error {
            ReceiveError::Refused(refusals) => (refusals, String::new()),
            ReceiveError::Broken(last_error) => (Vec::new(), last_error),
        };
        if (&self.refusals, &self.last_error) != (&refusals, &last_error) {
            for OsRefusal { check, found, .. } in &refusals {
                tracing::warn!("the OS upgrade is refused: {check}: {found}");
            }
            if !last_error.is_empty() {
                tracing::warn!("the OS upgrade failed and will be retried: {last_error}");
            }
        }
        self.refusals = refusals;
        self.last_error = last_error;
        self.backoff = self.backoff.saturating_mul(2).clamp(RETRY_MIN, RETRY_MAX);
        self.due = Some(Instant::now().saturating_add(self.backoff));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_slot_stays_unchecked_and_is_retried_later() {
        let mut progress = Progress::default();
        assert!(!progress.is_checked() && progress.is_check_due());
        progress.record_check(Err(ReceiveError::Broken("cannot read the slot".to_owned())));
        assert!(!progress.is_checked() && !progress.is_check_due());
        progress.due = None;
        assert!(progress.is_check_due());
        progress.record_check(Err(ReceiveError::Refused(vec![OsRefusal::default()])));
        assert!(progress.is_checked());
        progress.record_check(Ok(()));
        assert!(progress.is_checked() && progress.refusals.is_empty());
    }
}
