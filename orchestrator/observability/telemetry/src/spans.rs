//! Spans: which requests are traced (W3C Trace Context), and where their spans wait to be sent.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A second of a busy server of which all is traced; a MiB, with their attributes.
const MOST_WAITING: usize = 2048;
const MILLION: u32 = 1_000_000;

/// Where a span is in its trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpanIds {
    /// Of the trace.
    pub trace: u128,
    /// Its own.
    pub span: u64,
    /// Of the client's span, if it has named one.
    pub parent: Option<u64>,
}

/// A request that was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    /// Where it is.
    pub ids: SpanIds,
    /// What was asked for, in few words that many requests have in common.
    pub name: String,
    /// Since 1970.
    pub began: Duration,
    /// How long it took.
    pub time: Duration,
    /// The status of its answer.
    pub code: u16,
    /// By the names of OpenTelemetry's conventions, where those have one.
    pub attributes: Vec<(&'static str, String)>,
}

/// Between those who make spans and who sends them. Nothing is traced until [`Spans::want`].
#[derive(Debug, Default)]
pub struct Spans(Mutex<SpanQueue>);

#[derive(Debug, Default)]
struct SpanQueue {
    per_million: Option<u32>,
    spans: Vec<Span>,
    dropped: u64,
}

impl Spans {
    /// How many of a million requests without a `traceparent` are traced; `None`: nothing at all is.
    pub fn want(&self, per_million: Option<u32>) {
        let mut waiting = self.waiting();
        waiting.per_million = per_million;
        if per_million.is_none() {
            waiting.spans = Vec::new();
        }
    }

    /// The ids of a request's span, if it is to have one. A client that names its trace has decided that.
    pub fn sample(&self, traceparent: Option<&str>, random: impl Fn() -> u128) -> Option<SpanIds> {
        let per_million = self.waiting().per_million?;
        let (trace, parent) = match traceparent.and_then(parse) {
            Some((trace, parent, is_sampled)) => is_sampled.then_some((trace, Some(parent)))?,
            None if per_million == 0 => return None,
            None => {
                let trace = random().max(1);
                (trace.checked_rem(MILLION.into())? < u128::from(per_million))
                    .then_some((trace, None))?
            }
        };
        Some(SpanIds { trace, span: (random() as u64).max(1), parent })
    }

    /// Lets a span wait, if there is room.
    pub fn add(&self, span: Span) {
        let mut waiting = self.waiting();
        match waiting.per_million {
            Some(_) if waiting.spans.len() < MOST_WAITING => waiting.spans.push(span),
            Some(_) => waiting.dropped = waiting.dropped.saturating_add(1),
            None => {}
        }
    }

    /// All that wait.
    pub fn take(&self) -> Vec<Span> {
        std::mem::take(&mut self.waiting().spans)
    }

    /// How many have found no room.
    pub fn dropped(&self) -> u64 {
        self.waiting().dropped
    }

    fn waiting(&self) -> MutexGuard<'_, SpanQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Trace, parent, and whether it is sampled. Later versions may have more behind them.
fn parse(header: &str) -> Option<(u128, u64, bool)> {
    let mut fields = header.split('-');
    let mut next = |digits: usize| {
        let is_hex = |it: &&str| it.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let field = fields.next().filter(|it| it.len() == digits).filter(is_hex)?;
        u128::from_str_radix(field, 16).ok()
    };
    let (version, trace, parent, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
    let is_whole = version > 0 || fields.next().is_none();
    let is_good = version != 0xff && trace != 0 && parent != 0 && is_whole;
    is_good.then_some((trace, parent as u64, flags & 1 == 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLED: &str = "00-000000000000000000000000000000ab-00000000000000cd-01";

    #[test]
    fn a_client_decides_for_its_trace_and_chance_for_the_rest() {
        let spans = Spans::default();
        assert_eq!(spans.sample(Some(SAMPLED), || 7), None);
        spans.want(Some(8));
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
    fn spans_that_nobody_takes_do_not_pile_up() {
        let spans = Spans::default();
        spans.want(Some(0));
        let ids = SpanIds { trace: 1, span: 1, parent: None };
        let (name, began, time, attributes) = Default::default();
        let span = Span { ids, name, began, time, code: 200, attributes };
        (0..MOST_WAITING + 5).for_each(|_| spans.add(span.clone()));
        assert_eq!((spans.take().len(), spans.dropped()), (MOST_WAITING, 5));
    }
}
