//! The retry policy for one S3 request.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Link;
use crate::error::BackupError;

/// The time after its first failure at which a request is given up.
pub const OUTAGE_LIMIT: Duration = Duration::from_secs(20 * 60);
/// The same for a server that has never answered, whose address is more likely wrong.
const FIRST_CONTACT_LIMIT: Duration = Duration::from_secs(30);
const FIRST_DELAY: Duration = Duration::from_millis(100);
const LONGEST_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Backoff {
    first_failure: Option<Instant>,
}

impl Backoff {
    /// Waits for the next attempt, or returns the error if there is none.
    pub(super) async fn wait(
        &mut self,
        link: &Link,
        error: BackupError,
    ) -> Result<(), BackupError> {
        let failing_for = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        let Some(delay) = choose_delay(&error, link.has_worked(), failing_for) else {
            return Err(error);
        };
        link.report_retry(&error);
        sleep(delay).await;
        Ok(())
    }
}

fn choose_delay(error: &BackupError, has_worked: bool, failing_for: Duration) -> Option<Duration> {
    let limit = match error {
        // The credentials may be about to be renewed.
        BackupError::Rejected { code, .. } if code == "ExpiredToken" && has_worked => {
            Duration::from_secs(120)
        }
        BackupError::Unreachable(_) | BackupError::Stalled if !has_worked => FIRST_CONTACT_LIMIT,
        BackupError::NotS3(_) if has_worked => OUTAGE_LIMIT,
        _ if error.is_transient() => OUTAGE_LIMIT,
        _ => return None,
    };
    (failing_for < limit).then(|| failing_for.clamp(FIRST_DELAY, LONGEST_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried_through_a_long_outage() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        for (status, code, is_retried) in [
            (503, "SlowDown", true),
            (500, "", true),
            (429, "", true),
            (400, "RequestTimeout", true),
            (501, "NotImplemented", false),
            (507, "XMinioStorageFull", false),
            (403, "AccessDenied", false),
            (404, "NoSuchBucket", false),
        ] {
            let error = BackupError::Rejected {
                status,
                code: code.into(),
                message: String::new(),
                name: String::new(),
            };
            assert_eq!(choose_delay(&error, false, minutes(16)).is_some(), is_retried, "{error}");
            assert!(choose_delay(&error, true, minutes(20)).is_none() && !error.is_damage());
        }
        assert_eq!(choose_delay(&BackupError::Stalled, true, minutes(16)), Some(LONGEST_DELAY));
        assert_eq!(choose_delay(&BackupError::Stalled, false, minutes(1)), None);
    }
}
