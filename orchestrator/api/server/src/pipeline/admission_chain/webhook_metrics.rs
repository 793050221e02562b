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
    pub(crate) fn note(
        &self,
        name: &str,
        mutates: bool,
        operation: Operation,
        result: WebhookResult,
        time: Duration,
    ) {
        let operation = operation.as_str();
        let kind = if mutates { "admit" } else { "validating" };
        let rejection = match result {
            WebhookResult::Allowed => None,
            WebhookResult::Denied => Some("no_error"),
            WebhookResult::FailedOpen => {
                self.failed_open.change([name, kind], |count| *count = count.saturating_add(1));
                None
            }
            WebhookResult::FailedClosed => Some("calling_webhook_error"),
        };
        if let Some(error) = rejection {
            self.rejections
                .change([error, name, operation, kind], |count| *count = count.saturating_add(1));
        }
        let rejected = if rejection.is_some() { "true" } else { "false" };
        self.times.change([name, operation, rejected, kind], |times| times.observe(time, 1));
    }

    pub(crate) fn write(&self, page: &mut Exposition) {
        page.histogram(
            "apiserver_admission_webhook_admission_duration_seconds",
            "Admission webhook latency in seconds.",
        );
        self.times.each(|labels, times| page.times(labels, times));
        page.counter(
            "apiserver_admission_webhook_rejection_count",
            "Number of requests that an admission webhook rejected or failed.",
        );
        self.rejections.each(|labels, count| page.count(labels, *count));
        page.counter(
            "apiserver_admission_webhook_fail_open_count",
            "Number of admission webhook calls that failed open.",
        );
        self.failed_open.each(|labels, count| page.count(labels, *count));
    }
}
