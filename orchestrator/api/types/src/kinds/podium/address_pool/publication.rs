//! The record of what the address allocator last wrote to a Service's status, from which it detects another load
//! balancer controller.
//!
//! It is an annotation, because another controller may replace the whole status. A missing or invalid record means that
//! there is no conflict.

use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::time::add_seconds;

/// The Service annotation that holds a [`Publication`], in JSON.
pub const PUBLISHED: &str = "podium.dev/published";

/// The number of rewrites in a row that count as a conflict. Fewer may be a restore, or the last writes of a controller
/// that was removed.
const CONFLICT_REWRITES: u32 = 3;
/// The first delay of a rewrite during a conflict. It doubles up to [`DELAY_MAX_SECONDS`].
const FIRST_DELAY_SECONDS: i64 = 30;
/// The longest delay, and so the longest wait for the address once the other controller has stopped.
const DELAY_MAX_SECONDS: i64 = 300;
/// Rewrites that are further apart than this are unrelated.
const FORGET_SECONDS: i64 = 2 * DELAY_MAX_SECONDS;

/// The allocator's last write of a Service's addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    pub addresses: Vec<IpAddr>,
    /// The Unix time of the write, in seconds.
    time: i64,
    /// How many writes in a row only restored the addresses of the one before.
    rewrites: u32,
}

impl Publication {
    /// Parses the annotation. Returns `None` for a record that is invalid or dated in the future.
    #[must_use]
    pub fn parse(annotation: &str, now: Timestamp) -> Option<Self> {
        let publication: Self = serde_json::from_str(annotation).ok()?;
        (publication.time <= now.as_second()).then_some(publication)
    }

    /// Returns the record of writing `addresses` now, after the write `last`.
    #[must_use]
    pub fn next(last: Option<&Self>, addresses: &[IpAddr], now: Timestamp) -> Self {
        let forgotten = add_seconds(now, -FORGET_SECONDS).as_second();
        let repeated = last.filter(|last| last.addresses == addresses && last.time >= forgotten);
        let rewrites = repeated.map_or(0, |last| last.rewrites.saturating_add(1));
        Self { addresses: addresses.to_vec(), time: now.as_second(), rewrites }
    }

    /// Whether another controller kept overwriting the addresses.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        self.rewrites >= CONFLICT_REWRITES
    }

    /// Returns how long to wait before the same addresses are written again, or `None` if they may be written now.
    #[must_use]
    pub fn backoff(&self, now: Timestamp) -> Option<Duration> {
        let factor = 2_i64.saturating_pow(self.rewrites.checked_sub(CONFLICT_REWRITES)?);
        let delay = FIRST_DELAY_SECONDS.saturating_mul(factor).min(DELAY_MAX_SECONDS);
        let remaining = self.time.saturating_add(delay).saturating_sub(now.as_second());
        u64::try_from(remaining).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
    }
}
