//! The annotations by which a pod says how long its containers wait in a crash loop.

use std::time::Duration;

use serde_json::Value;

use crate::object::annotation;
use crate::validation::{Path, Report};

/// The first wait, which doubles with each crash.
pub const FIRST: &str = "podium.dev/restart-delay-seconds";
/// The longest wait.
pub const LONGEST: &str = "podium.dev/restart-delay-max-seconds";

/// What is to run more seldom than once in an hour is a CronJob.
const MOST_SECONDS: u64 = 3600;

/// The value of either annotation. It is never zero: each start costs the node a write to its disk, and the store a status.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let seconds = text.parse::<u64>().ok()?;
    (1..=MOST_SECONDS).contains(&seconds).then(|| Duration::from_secs(seconds))
}

/// Those of the pod or template at `path`.
pub(super) fn validate(report: &mut Report, path: &Path<'_>, pod: &Value) {
    let metadata = path.child("metadata");
    let path = metadata.child("annotations");
    let longest = annotation(pod, LONGEST).and_then(parse).unwrap_or(Duration::MAX);
    for key in [FIRST, LONGEST] {
        let Some(text) = annotation(pod, key) else { continue };
        let detail = match parse(text) {
            None => format!("must be a whole number between 1 and {MOST_SECONDS}"),
            Some(delay) if delay > longest => format!("must not be greater than {LONGEST}"),
            Some(_) => continue,
        };
        report.invalid(&path.key(key), text, &detail);
    }
}
