//! Rate-limited warnings about peer errors.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use podium_std_ext::MutexExt as _;

/// Minimum interval between logs of the same warning.
const REPEAT: Duration = Duration::from_secs(60);
/// A warning expires if it has not recurred for this long.
const EXPIRY: Duration = Duration::from_secs(120);
/// Maximum number of distinct warnings, to bound memory.
const KINDS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct RateLimitedWarnings(Mutex<BTreeMap<String, Times>>);

#[derive(Debug, Clone, Copy)]
struct Times {
    logged: Instant,
    seen: Instant,
}

impl RateLimitedWarnings {
    /// Records a warning. Logs it when it is new, and periodically while it recurs.
    pub(crate) fn record(&self, text: String) {
        self.insert(text, Some(REPEAT));
    }

    /// Records a possibly benign warning and logs it only once.
    pub(crate) fn record_once(&self, text: String) {
        self.insert(text, None);
    }

    /// Logs a warning if it is new, or if it was last logged at least `repeat` ago. With `None`, it is not repeated
    /// while it keeps occurring. New warnings are dropped while `KINDS_MAX` are tracked.
    fn insert(&self, text: String, repeat: Option<Duration>) {
        let now = Instant::now();
        let mut warnings = self.0.lock_unpoisoned();
        warnings.retain(|_, times| now.duration_since(times.seen) < EXPIRY);
        if let Some(times) = warnings.get_mut(&text) {
            times.seen = now;
            if repeat.is_none_or(|repeat| now.duration_since(times.logged) < repeat) {
                return;
            }
            times.logged = now;
        } else if warnings.len() < KINDS_MAX {
            warnings.insert(text.clone(), Times { logged: now, seen: now });
        } else {
            return;
        }
        drop(warnings);
        tracing::warn!("{text}");
    }

    /// Returns the most recent unexpired warning.
    pub(crate) fn last(&self) -> Option<String> {
        let now = Instant::now();
        let warnings = self.0.lock_unpoisoned();
        let live = warnings.iter().filter(|(_, times)| now.duration_since(times.seen) < EXPIRY);
        live.max_by_key(|(_, times)| times.seen).map(|(text, _)| text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_bounded_and_latest_is_returned() {
        let complaints = RateLimitedWarnings::default();
        assert_eq!(complaints.last(), None);
        for number in 0..1000 {
            complaints.record(format!("n{number}: proves another token"));
        }
        assert_eq!(complaints.0.lock().expect("it").len(), KINDS_MAX);
        complaints.record("n5: proves another token".to_owned());
        assert_eq!(complaints.last().as_deref(), Some("n5: proves another token"));
    }
}
