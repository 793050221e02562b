//! The gateway's in-memory access log and per-route metrics, formatted on demand.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use podium_std_ext::MutexExt as _;
use podium_telemetry::{Exposition, Histogram};

use crate::route_health::{ResponseClass, ResponseHistory, RouteHealth};

/// The maximum number of log entries, which take at most about 2 MiB.
const LINES_MAX: usize = 4096;
/// The limit on the combined length of method, host and path.
const REQUEST_LINE_BYTES_MAX: usize = 256;
/// nginx's status code for a client that disconnected before the response.
const CLIENT_CLOSED: u16 = 499;

/// The log entry of one request. It omits the query string, which often holds secrets.
#[derive(Debug)]
pub(crate) struct AccessLogEntry {
    began: Instant,
    took: Duration,
    pub(crate) client: IpAddr,
    request_line: String,
    pub(crate) status: u16,
    /// Set if the status alone would misjudge the response.
    pub(crate) class: Option<ResponseClass>,
    pub(crate) bytes: u64,
    pub(crate) route: Option<Arc<str>>,
    pub(crate) endpoint: Option<SocketAddr>,
}

impl AccessLogEntry {
    /// Starts the entry of a new request.
    pub(crate) fn begin(client: IpAddr, [method, host, path]: [&str; 3]) -> Self {
        let parts = [method, " ", host, path];
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let mut request_line = String::with_capacity(length.min(REQUEST_LINE_BYTES_MAX));
        for part in parts {
            request_line.push_str(
                &part[..part.floor_char_boundary(REQUEST_LINE_BYTES_MAX - request_line.len())],
            );
        }
        Self {
            began: Instant::now(),
            took: Duration::ZERO,
            client,
            request_line,
            status: CLIENT_CLOSED,
            class: None,
            bytes: 0,
            route: None,
            endpoint: None,
        }
    }

    /// Whether a `Location` header names the URL of this request, if that is a GET without a query.
    pub(crate) fn is_redirected_to_itself(&self, location: &str, is_secure: bool) -> bool {
        let Some(host_and_path) = self.request_line.strip_prefix("GET ") else { return false };
        let path = host_and_path.find('/').and_then(|start| host_and_path.get(start..));
        let scheme = if is_secure { "https://" } else { "http://" };
        Some(location) == path || location.strip_prefix(scheme) == Some(host_and_path)
    }
}

#[derive(Debug, Default)]
pub(crate) struct AccessLog(Mutex<LogState>);

#[derive(Debug, Default)]
struct LogState {
    lines: VecDeque<AccessLogEntry>,
    route_stats: BTreeMap<Option<Arc<str>>, RouteStats>,
}

#[derive(Debug, Default)]
struct RouteStats {
    by_status: BTreeMap<u16, u64>,
    bytes: u64,
    times: Histogram,
    history: ResponseHistory,
}

impl AccessLog {
    /// Records a completed request.
    pub(crate) fn note(&self, mut entry: AccessLogEntry) {
        let now = Instant::now();
        entry.took = now.saturating_duration_since(entry.began);
        let mut state = self.0.lock_unpoisoned();
        let stats = state.route_stats.entry(entry.route.clone()).or_default();
        let total = stats.by_status.entry(entry.status).or_default();
        *total = total.saturating_add(1);
        stats.bytes = stats.bytes.saturating_add(entry.bytes);
        stats.times.observe(entry.took, 1);
        if entry.status != CLIENT_CLOSED {
            let class = entry.class.unwrap_or(ResponseClass::of(entry.status));
            stats.history.record(entry.status, class, now);
        }
        if state.lines.len() == LINES_MAX {
            state.lines.pop_front();
        }
        state.lines.push_back(entry);
    }

    /// Drops the metrics of deleted routes.
    pub(crate) fn keep_routes(&self, exists: impl Fn(&str) -> bool) {
        self.0
            .lock_unpoisoned()
            .route_stats
            .retain(|route, _| route.as_deref().is_none_or(&exists));
    }

    /// Judges the routes that have had a failure.
    pub(crate) fn judge_routes(&self) -> BTreeMap<String, RouteHealth> {
        let now = Instant::now();
        let state = self.0.lock_unpoisoned();
        let judged = state.route_stats.iter().filter_map(|(route, stats)| {
            let health = stats.history.judge(now)?;
            Some((route.as_deref()?.to_owned(), health))
        });
        judged.collect()
    }

    pub(crate) fn log(&self) -> String {
        let now = Instant::now();
        let wall = SystemTime::now();
        let mut text = String::new();
        for line in &self.0.lock_unpoisoned().lines {
            let AccessLogEntry {
                began,
                took,
                client,
                request_line,
                status,
                bytes,
                route,
                endpoint,
                class: _,
            } = line;
            let age = now.saturating_duration_since(*began);
            let time = jiff::Timestamp::try_from(wall.checked_sub(age).unwrap_or(wall));
            let time = time.unwrap_or_default();
            let seconds = took.as_secs_f64();
            let route = route.as_deref().unwrap_or("-");
            let endpoint = endpoint.map_or_else(|| "-".to_owned(), |endpoint| endpoint.to_string());
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "{time:.3} {client} {request_line:?} {status} {bytes} {seconds:.3} {route} {endpoint}"
            );
        }
        text
    }

    pub(crate) fn write(&self, exposition: &mut Exposition) {
        let state = self.0.lock_unpoisoned();
        let by_route = || {
            state.route_stats.iter().map(|(route, stats)| (route.as_deref().unwrap_or(""), stats))
        };
        exposition.counter("podium_gateway_requests_total", "Requests by route and status code.");
        for (route, stats) in by_route() {
            for (status, count) in &stats.by_status {
                exposition.count(&[("code", &status.to_string()), ("route", route)], *count);
            }
        }
        exposition.counter("podium_gateway_response_bytes_total", "Bytes sent in response bodies.");
        by_route().for_each(|(route, stats)| exposition.count(&[("route", route)], stats.bytes));
        exposition.histogram(
            "podium_gateway_request_duration_seconds",
            "Request duration until the response is complete.",
        );
        by_route().for_each(|(route, stats)| exposition.times(&[("route", route)], &stats.times));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_log_is_bounded_with_one_line_per_request() {
        let (access_log, path) = (AccessLog::default(), "/\n\"é".repeat(1000));
        for _ in 0..=LINES_MAX {
            access_log.note(AccessLogEntry::begin([10, 0, 0, 1].into(), ["GET", "a.org", &path]));
        }
        let log = access_log.log();
        assert_eq!(log.lines().count(), LINES_MAX);
        assert!(log.lines().all(|line| line.len() < 2 * REQUEST_LINE_BYTES_MAX));
    }

    #[test]
    fn redirect_loop_needs_the_same_method_scheme_host_and_path() {
        let loops = |method, location| {
            let entry = AccessLogEntry::begin([10, 0, 0, 1].into(), [method, "a.org", "/x"]);
            entry.is_redirected_to_itself(location, true)
        };
        assert!(loops("GET", "/x") && loops("GET", "https://a.org/x"));
        for location in ["http://a.org/x", "https://b.org/x", "/x/", "/x?page=1"] {
            assert!(!loops("GET", location), "{location}");
        }
        assert!(!loops("POST", "/x"));
    }
}
