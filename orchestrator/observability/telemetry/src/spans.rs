//! Request tracing: sampling (W3C Trace Context) and the queue of spans awaiting export.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

/// Maximum number of queued spans: one second's worth on a busy server that traces every request. With their attributes
/// they take 1 MiB.
const QUEUE_CAPACITY: usize = 2048;
const MILLION: u32 = 1_000_000;

/// The IDs that place a span in its trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanIds {
    pub trace: u128,
    pub span: u64,
    /// The client's span ID, if it sent one.
    pub parent: Option<u64>,
}

/// The span of a completed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub ids: SpanIds,
    /// A short, low-cardinality operation name.
    pub name: String,
    /// The start time since the Unix epoch.
    pub began: Duration,
    /// The request duration.
    pub time: Duration,
    /// The HTTP response status.
    pub code: u16,
    /// Attributes, named after the OpenTelemetry conventions where possible.
    pub attributes: Vec<(&'static str, String)>,
}

/// The queue between span producers and the exporter. Tracing is off until [`Spans::set_sample_rate`] enables it.
#[derive(Debug, Default)]
pub struct Spans(Mutex<SpanQueue>);

#[derive(Debug, Default)]
struct SpanQueue {
    per_million: Option<u32>,
    spans: Vec<Span>,
    dropped: u64,
}

impl Spans {
    /// Sets how many of every million requests without a `traceparent` are sampled. `None` disables all tracing.
    pub fn set_sample_rate(&self, per_million: Option<u32>) {
        let mut queue = self.queue();
        queue.per_million = per_million;
        if per_million.is_none() {
            queue.spans = Vec::new();
        }
    }

    /// Returns span IDs if the request is sampled. A client's traceparent overrides the sampling rate.
    pub fn sample(&self, traceparent: Option<&str>, random: impl Fn() -> u128) -> Option<SpanIds> {
        let per_million = self.queue().per_million?;
        let (trace, parent) = match traceparent.and_then(parse_traceparent) {
            Some(Traceparent { is_sampled: false, .. }) => return None,
            Some(Traceparent { trace, parent, .. }) => (trace, Some(parent)),
            None if per_million == 0 => return None,
            None => {
                let trace = random().max(1);
                if trace.checked_rem(MILLION.into())? >= u128::from(per_million) {
                    return None;
                }
                (trace, None)
            }
        };
        Some(SpanIds { trace, span: (random() as u64).max(1), parent })
    }

    /// Queues a span, or drops it if the queue is full.
    pub fn add(&self, span: Span) {
        let mut queue = self.queue();
        match queue.per_million {
            Some(_) if queue.spans.len() < QUEUE_CAPACITY => queue.spans.push(span),
            Some(_) => queue.dropped = queue.dropped.saturating_add(1),
            None => {}
        }
    }

    /// Drains the queue.
    pub fn take(&self) -> Vec<Span> {
        std::mem::take(&mut self.queue().spans)
    }

    /// The number of spans dropped because the queue was full.
    pub fn dropped(&self) -> u64 {
        self.queue().dropped
    }

    fn queue(&self) -> MutexGuard<'_, SpanQueue> {
        self.0.lock_unpoisoned()
    }
}

/// The fields of a `traceparent` header.
struct Traceparent {
    trace: u128,
    parent: u64,
    is_sampled: bool,
}

/// Parses a W3C `traceparent` header, `VERSION-TRACE-PARENT-FLAGS` in lowercase hex. Versions after 0 may append
/// fields.
fn parse_traceparent(header: &str) -> Option<Traceparent> {
    let mut fields = header.split('-');
    let mut next = |digits: usize| {
        let field = fields.next()?;
        let is_hex = field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if field.len() != digits || !is_hex {
            return None;
        }
        u128::from_str_radix(field, 16).ok()
    };
    let (version, trace, parent, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
    let has_right_length = version > 0 || fields.next().is_none();
    let is_valid = version != 0xff && trace != 0 && parent != 0 && has_right_length;
    is_valid.then_some(Traceparent { trace, parent: parent as u64, is_sampled: flags & 1 == 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-000000000000000000000000000000ab-00000000000000cd-01";

    #[test]
    fn sampling_follows_traceparent_or_else_the_rate() {
        let spans = Spans::default();
        assert_eq!(spans.sample(Some(SAMPLED), || 7), None);
        spans.set_sample_rate(Some(8));
        let ids = |trace, parent| Some(SpanIds { trace, span: 7, parent });
        assert_eq!(spans.sample(Some(SAMPLED), || 7), ids(0xab, Some(0xcd)));
        assert_eq!(spans.sample(Some(&SAMPLED.replace("-01", "-00")), || 7), None);
        assert_eq!([7, 8].map(|it| spans.sample(None, || it)), [ids(7, None), None]);
        for (good, bad) in
            [("ab", "00"), ("cd", "CD"), ("00-", "ff-"), ("-01", "-01-"), ("0ab", "ab")]
        {
            let header = SAMPLED.replacen(good, bad, 1);
            assert_eq!(spans.sample(Some(&header), || 7), ids(7, None), "{header}");
        }
    }

    #[test]
    fn span_queue_is_bounded() {
        let spans = Spans::default();
        spans.set_sample_rate(Some(0));
        let ids = SpanIds { trace: 1, span: 1, parent: None };
        let (name, began, time, attributes) = Default::default();
        let span = Span { ids, name, began, time, code: 200, attributes };
        (0..QUEUE_CAPACITY + 5).for_each(|_| spans.add(span.clone()));
        assert_eq!((spans.take().len(), spans.dropped()), (QUEUE_CAPACITY, 5));
    }
}
