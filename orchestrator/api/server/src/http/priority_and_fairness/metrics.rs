//! API Priority and Fairness metrics, with kube-apiserver's names.

use std::time::Duration;

use podium_telemetry::{Exposition, Histogram, Series};

use crate::priority_and_fairness::LevelStats;

/// Queue wait times and rejection counts.
pub(super) struct Counts {
    waits: Series<1, Histogram>,
    refusals: Series<2, u64>,
}

impl Counts {
    pub(super) fn new() -> Self {
        let waits = Series::new(["priority_level"]);
        Self { waits, refusals: Series::new(["priority_level", "reason"]) }
    }

    pub(super) fn began(&self, level: &str, after: Duration) {
        self.waits.change([level], |waits| waits.observe(after, 1));
    }

    pub(super) fn refused(&self, level: &str, reason: &str) {
        self.refusals.change([level, reason], |count| *count = count.saturating_add(1));
    }

    /// Writes the metrics.
    pub(super) fn write(&self, page: &mut Exposition, levels: &[LevelStats]) {
        page.counter(
            "apiserver_flowcontrol_dispatched_requests_total",
            "Number of requests dispatched by flow control.",
        );
        self.waits.for_each(|labels, waits| page.count(labels, waits.count()));
        page.histogram(
            "apiserver_flowcontrol_request_wait_duration_seconds",
            "Time that requests spent queued, in seconds.",
        );
        self.waits.for_each(|labels, waits| page.times(labels, waits));
        page.counter(
            "apiserver_flowcontrol_rejected_requests_total",
            "Number of requests rejected with 429 by flow control.",
        );
        self.refusals.for_each(|labels, count| page.count(labels, *count));
        page.gauge(
            "apiserver_flowcontrol_nominal_limit_seats",
            "Nominal seats of each priority level.",
        );
        for level in levels {
            page.count(&[("priority_level", &*level.name)], level.nominal_seats);
        }
        page.gauge(
            "apiserver_flowcontrol_current_executing_seats",
            "Seats in use per priority level.",
        );
        for level in levels {
            page.count(&[("priority_level", &*level.name)], level.used_seats);
        }
        page.gauge(
            "apiserver_flowcontrol_current_inqueue_requests",
            "Queued requests per priority level.",
        );
        for level in levels {
            page.count(&[("priority_level", &*level.name)], level.queued_requests);
        }
    }
}
