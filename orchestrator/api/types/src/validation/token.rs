//! TokenRequest validation. The kind is never stored, so it has no resource rules.

use serde_json::Value;

use super::{Cause, Path, Report};
use crate::object::at;

/// The minimum token lifetime, in seconds.
pub const SECONDS_MIN: i64 = 600;
/// The maximum lifetime that can be requested, in seconds. The issued lifetime is shorter.
const SECONDS_MAX: i64 = 1 << 32;

/// Validates a TokenRequest.
#[must_use]
pub fn request(request: &Value) -> Vec<Cause> {
    let mut report = Report::default();
    let value = at(request, &["spec", "expirationSeconds"]);
    validate_seconds(&mut report, &Path::Root.child("spec").child("expirationSeconds"), value);
    report.into_causes()
}

pub(crate) fn validate_seconds(report: &mut Report, path: &Path<'_>, value: &Value) {
    match value.as_i64() {
        Some(seconds) if seconds < SECONDS_MIN => {
            report.invalid(path, seconds, "may not specify a duration less than 10 minutes");
        }
        Some(seconds) if seconds > SECONDS_MAX => {
            report.invalid(path, seconds, "may not specify a duration larger than 2^32 seconds");
        }
        Some(_) | None => {}
    }
}
