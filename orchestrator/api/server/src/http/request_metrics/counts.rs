//! How many requests there were of each class, and how long they took.
//!
//! Nothing is ever forgotten, so the classes have an end. Half of them are kept for built-in kinds and for requests that were carried
//! out: neither custom kinds that come and go nor somebody who asks for all that he may not can take those.

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_telemetry::{Exposition, Histogram, OTHER};

/// Each takes half a KiB here, and forty series in Prometheus.
const MOST_CLASSES: usize = 1000;
/// In one class. What is behind a proxy answers with any that it likes; those beyond count as their hundred.
const MOST_CODES: usize = 16;
/// So many classes are one piece of the answer: some 50 KiB.
const PIECE_CLASSES: usize = 16;

/// Kubernetes leaves the time of webhooks and queues out of the second, by which its objectives are judged. Here both are all of it.
const DURATIONS: [&str; 2] =
    ["apiserver_request_duration_seconds", "apiserver_request_sli_duration_seconds"];
const TOTAL: &str = "apiserver_request_total";

/// Requests that have the same labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestLabels {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) resource: String,
    pub(super) subresource: &'static str,
    pub(super) scope: &'static str,
    pub(super) verb: &'static str,
    /// How long these take says nothing of the server.
    pub(super) goes_on: bool,
    pub(super) is_built_in: bool,
}

/// See the module.
#[derive(Default)]
pub(in crate::http) struct Counts(Mutex<CounterState>);

#[derive(Default)]
struct CounterState {
    classes: BTreeMap<RequestLabels, RequestStats>,
    /// By [`RequestLabels::kind`].
    under_way: [u64; 4],
}

#[derive(Clone, Default)]
struct RequestStats {
    codes: BTreeMap<u16, u64>,
    times: Histogram,
}

impl RequestLabels {
    /// Reads, writes, watches, streams.
    fn kind(&self) -> usize {
        match (self.goes_on, self.verb) {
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
        let mut books = self.books();
        books.under_way[class.kind()] = books.under_way[class.kind()].saturating_add(1);
    }

    pub(super) fn end(&self, mut class: RequestLabels, code: u16, time: Duration) {
        let mut books = self.books();
        books.under_way[class.kind()] = books.under_way[class.kind()].saturating_sub(1);
        let room = if class.is_built_in && code < 400 { MOST_CLASSES } else { MOST_CLASSES / 2 };
        // Two classes with the same labels would be one series twice.
        let is_timed = !std::mem::take(&mut class.goes_on);
        class.is_built_in = false;
        if books.classes.len() >= room && !books.classes.contains_key(&class) {
            let (verb, scope) = (class.verb, class.scope);
            class = RequestLabels {
                resource: OTHER.to_owned(),
                verb,
                scope,
                ..RequestLabels::default()
            };
        }
        let tally = books.classes.entry(class).or_default();
        let has_room = tally.codes.len() < MOST_CODES || tally.codes.contains_key(&code);
        let code = if has_room { code } else { code.saturating_sub(code % 100) };
        let total = tally.codes.entry(code).or_default();
        *total = total.saturating_add(1);
        tally.times.note(time, u32::from(is_timed));
    }

    /// Writes how many are under way.
    pub(in crate::http) fn write(&self, page: &mut Exposition) {
        let [reads, writes, watches, streams] = self.books().under_way;
        page.gauge("apiserver_current_inflight_requests", "Requests that are being answered.");
        page.count(&[("request_kind", "mutating")], writes);
        page.count(&[("request_kind", "readOnly")], reads);
        page.gauge("apiserver_longrunning_requests", "Watches, logs and proxies that go on.");
        page.count(&[("component", "apiserver"), ("verb", "CONNECT")], streams);
        page.count(&[("component", "apiserver"), ("verb", "WATCH")], watches);
    }

    /// All that has ended, in pieces that are written when they are wanted: together they may be megabytes.
    pub(in crate::http) fn pieces(&self) -> impl Iterator<Item = String> + Send + use<> {
        let all: Arc<[(RequestLabels, RequestStats)]> =
            self.books().classes.clone().into_iter().collect();
        once(TOTAL).chain(DURATIONS).flat_map(move |family| {
            let (all, mut head) = (Arc::clone(&all), Exposition::default());
            match family {
                TOTAL => head.counter(family, "Requests that have ended."),
                _ => head.histogram(family, "How long they took, without watches and streams."),
            };
            let firsts = (0..all.len()).step_by(PIECE_CLASSES);
            once(head.into_text()).chain(firsts.map(move |first| piece(family, &all[first..])))
        })
    }

    fn books(&self) -> MutexGuard<'_, CounterState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn piece(family: &str, classes: &[(RequestLabels, RequestStats)]) -> String {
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
    fn kinds_without_end_and_refusals_leave_room_for_what_is_built_in() {
        let counts = Counts::default();
        let count = |resource: String, is_built_in, code| {
            let class =
                RequestLabels { resource, is_built_in, verb: "GET", ..RequestLabels::default() };
            counts.begin(&class);
            counts.end(class, code, Duration::ZERO);
        };
        for number in 0..2000 {
            count(format!("custom{number}"), false, 200);
            count(format!("forbidden{number}"), true, 403);
        }
        (200..1000).for_each(|code| count("pods".to_owned(), true, code));
        let text: String = counts.pieces().collect();
        let totals: Vec<&str> = text.lines().filter(|it| it.starts_with(TOTAL)).collect();
        assert_eq!(counts.books().classes.len(), MOST_CLASSES / 2 + 2);
        assert_eq!(totals.iter().filter(|it| it.contains("\"pods\"")).count(), MOST_CODES + 7);
        let value = |line: &&str| line.rsplit(' ').next()?.parse::<u64>().ok();
        assert_eq!(totals.iter().filter_map(value).sum::<u64>(), 4800, "none is lost");
    }
}
