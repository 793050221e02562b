//! Request counters and latency histograms per label set.
//!
//! Time series are never removed, so the number of label sets is capped. Half of them are reserved for requests on
//! built-in kinds that were actually executed, so that short-lived CRDs and forbidden requests cannot use them all.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
use podium_telemetry::{Exposition, Histogram, OTHER};

/// Maximum number of distinct label sets. Each takes half a KiB in this server and forty series in Prometheus.
const CLASSES_MAX: usize = 1000;
/// Maximum status codes per label set. Proxy backends can return any code; further codes are rounded down to a multiple
/// of 100.
const CODES_MAX: usize = 16;
/// Label sets per response chunk, about 50 KiB.
const PIECE_CLASSES: usize = 16;

/// Names of the two latency metrics. Both report total latency, although Kubernetes excludes webhook and queue time
/// from the SLI metric.
const DURATIONS: [&str; 2] =
    ["apiserver_request_duration_seconds", "apiserver_request_sli_duration_seconds"];
const TOTAL: &str = "apiserver_request_total";

/// The metric labels of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestLabels {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) resource: String,
    pub(super) subresource: &'static str,
    pub(super) scope: &'static str,
    pub(super) verb: &'static str,
    /// Marks long-running requests, whose duration does not reflect server latency.
    pub(super) is_long_running: bool,
    pub(super) is_built_in: bool,
}

#[derive(Default)]
pub(in crate::http) struct Counts(Mutex<CounterState>);

#[derive(Default)]
struct CounterState {
    classes: BTreeMap<RequestLabels, RequestStats>,
    /// In-flight requests, indexed by [`RequestLabels::in_flight_index`].
    in_flight: [u64; 4],
}

#[derive(Clone, Default)]
struct RequestStats {
    codes: BTreeMap<u16, u64>,
    times: Histogram,
}

impl RequestLabels {
    /// Returns the request's index in the in-flight counters, which distinguish reads, writes, watches and streams.
    fn in_flight_index(&self) -> usize {
        match (self.is_long_running, self.verb) {
            (false, "GET" | "LIST") => 0,
            (false, _) => 1,
            (true, "WATCH") => 2,
            (true, _) => 3,
        }
    }

    fn labels(&self) -> Vec<(&str, &str)> {
        vec![
            ("component", "apiserver"),
            ("group", &self.group),
            ("resource", &self.resource),
            ("scope", self.scope),
            ("subresource", self.subresource),
            ("verb", self.verb),
            ("version", &self.version),
        ]
    }
}

impl Counts {
    pub(super) fn begin(&self, class: &RequestLabels) {
        let mut state = self.lock();
        state.in_flight[class.in_flight_index()] =
            state.in_flight[class.in_flight_index()].saturating_add(1);
    }

    /// Records a completed request. Once the label sets are used up, new ones share a catch-all set.
    pub(super) fn record_completed(&self, mut class: RequestLabels, code: u16, time: Duration) {
        let mut state = self.lock();
        state.in_flight[class.in_flight_index()] =
            state.in_flight[class.in_flight_index()].saturating_sub(1);
        // Half of the label sets are reserved for successful requests for built-in resources.
        let capacity = if class.is_built_in && code < 400 { CLASSES_MAX } else { CLASSES_MAX / 2 };
        // Two classes with equal labels would produce a duplicate series.
        let is_timed = !std::mem::take(&mut class.is_long_running);
        class.is_built_in = false;
        if state.classes.len() >= capacity && !state.classes.contains_key(&class) {
            let verb = class.verb;
            let scope = class.scope;
            class = RequestLabels {
                resource: OTHER.to_owned(),
                verb,
                scope,
                ..RequestLabels::default()
            };
        }
        let stats = state.classes.entry(class).or_default();
        // Beyond the limit, a status code is rounded down to its class, such as 400.
        let has_room = stats.codes.len() < CODES_MAX || stats.codes.contains_key(&code);
        let code = if has_room { code } else { code.saturating_sub(code % 100) };
        let total = stats.codes.entry(code).or_default();
        *total = total.saturating_add(1);
        stats.times.observe(time, u32::from(is_timed));
    }

    /// Writes the in-flight gauges.
    pub(in crate::http) fn write(&self, page: &mut Exposition) {
        let [reads, writes, watches, streams] = self.lock().in_flight;
        page.gauge("apiserver_current_inflight_requests", "Number of in-flight requests.");
        page.count(&[("request_kind", "mutating")], writes);
        page.count(&[("request_kind", "readOnly")], reads);
        page.gauge(
            "apiserver_longrunning_requests",
            "Number of active watches, log streams and proxy connections.",
        );
        page.count(&[("component", "apiserver"), ("verb", "CONNECT")], streams);
        page.count(&[("component", "apiserver"), ("verb", "WATCH")], watches);
    }

    /// Lazily renders the metrics of completed requests in chunks, since they may total megabytes.
    pub(in crate::http) fn render_chunks(&self) -> impl Iterator<Item = String> + Send + use<> {
        let snapshot: Arc<[(RequestLabels, RequestStats)]> =
            self.lock().classes.clone().into_iter().collect();
        once(TOTAL).chain(DURATIONS).flat_map(move |family| {
            let snapshot = Arc::clone(&snapshot);
            let mut head = Exposition::default();
            match family {
                TOTAL => head.counter(family, "Number of completed requests."),
                _ => head.histogram(
                    family,
                    "Request latency in seconds, excluding watches and streams.",
                ),
            };
            let chunk_starts = (0..snapshot.len()).step_by(PIECE_CLASSES);
            once(head.into_text())
                .chain(chunk_starts.map(move |first| render_chunk(family, &snapshot[first..])))
        })
    }

    fn lock(&self) -> MutexGuard<'_, CounterState> {
        self.0.lock_unpoisoned()
    }
}

/// Renders one metric family for the first [`PIECE_CLASSES`] label sets.
fn render_chunk(family: &str, classes: &[(RequestLabels, RequestStats)]) -> String {
    let mut page = Exposition::within(family);
    for (class, RequestStats { codes, times }) in classes.iter().take(PIECE_CLASSES) {
        let labels = class.labels();
        if family == TOTAL {
            for (code, count) in codes {
                let code = code.to_string();
                page.count(&[&[("code", code.as_str())][..], &labels[..]].concat(), *count);
            }
        } else if times.count() > 0 {
            page.times(&labels, times);
        }
    }
    page.into_text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cardinality_cap_reserves_series_for_built_in_kinds() {
        let counts = Counts::default();
        let count = |resource: String, is_built_in, code| {
            let class =
                RequestLabels { resource, is_built_in, verb: "GET", ..RequestLabels::default() };
            counts.begin(&class);
            counts.record_completed(class, code, Duration::ZERO);
        };
        for number in 0..2000 {
            count(format!("custom{number}"), false, 200);
            count(format!("forbidden{number}"), true, 403);
        }
        (200..1000).for_each(|code| count("pods".to_owned(), true, code));
        let text: String = counts.render_chunks().collect();
        let totals: Vec<&str> = text.lines().filter(|it| it.starts_with(TOTAL)).collect();
        assert_eq!(counts.lock().classes.len(), CLASSES_MAX / 2 + 2);
        assert_eq!(totals.iter().filter(|it| it.contains("\"pods\"")).count(), CODES_MAX + 7);
        let value = |line: &&str| line.rsplit(' ').next()?.parse::<u64>().ok();
        assert_eq!(totals.iter().filter_map(value).sum::<u64>(), 4800, "none is lost");
    }
}
