//! Pod annotations that configure the CrashLoopBackOff restart delay.

use std::time::Duration;

use serde_json::Value;

use crate::object::annotation;
use crate::validation::{Path, Report};

/// Annotation with the initial restart delay of a crashed container, in seconds. The delay doubles with each crash.
pub const FIRST: &str = "podium.dev/restart-delay-seconds";
/// Annotation with the maximum restart delay of a crashed container, in seconds.
pub const LONGEST: &str = "podium.dev/restart-delay-max-seconds";

/// Upper limit for both restart delay annotations. Anything that should run less than once an hour belongs in a
/// CronJob.
const MOST_SECONDS: u64 = 3600;

/// Parses the value of a restart delay annotation. Zero is invalid, because each start costs a disk write on the node
/// and a status write in the store.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    let seconds = text.parse::<u64>().ok()?;
    (1..=MOST_SECONDS).contains(&seconds).then(|| Duration::from_secs(seconds))
}

/// Validates the annotations of the pod or template at `path`.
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
