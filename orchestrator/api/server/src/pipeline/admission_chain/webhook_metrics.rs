//! Admission webhook metrics, with kube-apiserver's names.

use std::time::Duration;

use podium_telemetry::{Exposition, Histogram, Series};

use super::Operation;

/// The result of one webhook call.
#[derive(Clone, Copy)]
pub(crate) enum WebhookResult {
    Allowed,
    Denied,
    FailedOpen,
    FailedClosed,
}

#[derive(Debug)]
pub struct WebhookMetrics {
    times: Series<4, Histogram>,
    rejections: Series<4, u64>,
    failed_open: Series<2, u64>,
}

impl Default for WebhookMetrics {
    fn default() -> Self {
        Self {
            times: Series::new(["name", "operation", "rejected", "type"]),
            rejections: Series::new(["error_type", "name", "operation", "type"]),
            failed_open: Series::new(["name", "type"]),
        }
    }
}

impl WebhookMetrics {
    /// Records the result and latency of one call to the named webhook.
    pub(crate) fn note(
        &self,
        name: &str,
        mutates: bool,
        operation: Operation,
        result: WebhookResult,
        time: Duration,
    ) {
        let operation = operation.as_str();
        let webhook_type = if mutates { "admit" } else { "validating" };
        let rejection = match result {
            WebhookResult::Allowed => None,
            WebhookResult::Denied => Some("no_error"),
            WebhookResult::FailedOpen => {
                self.failed_open
                    .change([name, webhook_type], |count| *count = count.saturating_add(1));
                None
            }
            WebhookResult::FailedClosed => Some("calling_webhook_error"),
        };
        if let Some(error) = rejection {
            self.rejections.change([error, name, operation, webhook_type], |count| {
                *count = count.saturating_add(1);
            });
        }
        let rejected = if rejection.is_some() { "true" } else { "false" };
        self.times
            .change([name, operation, rejected, webhook_type], |times| times.observe(time, 1));
    }

    /// Writes the metrics in the Prometheus format.
    pub(crate) fn write(&self, exposition: &mut Exposition) {
        exposition.histogram(
            "apiserver_admission_webhook_admission_duration_seconds",
            "Admission webhook latency in seconds.",
        );
        self.times.for_each(|labels, times| exposition.times(labels, times));
        exposition.counter(
            "apiserver_admission_webhook_rejection_count",
            "Number of requests that an admission webhook rejected or failed.",
        );
        self.rejections.for_each(|labels, count| exposition.count(labels, *count));
        exposition.counter(
            "apiserver_admission_webhook_fail_open_count",
            "Number of admission webhook calls that failed open.",
        );
        self.failed_open.for_each(|labels, count| exposition.count(labels, *count));
    }
}
