//! Events that wait for a sink, in bounded room; and the count of those that were dropped. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

use super::files::RetentionLimits;
use crate::webhook_client::WebhookTarget;

const KIB: usize = 1024;

/// Where events go.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sink {
    File(RetentionLimits),
    Webhook(WebhookTarget),
    MachineLog,
}

/// Of the sinks of one kind.
#[derive(Default)]
pub(super) struct Queue {
    /// Each with the sink that it was made for.
    waiting: VecDeque<(Arc<Sink>, Bytes)>,
    bytes: usize,
    /// Whether somebody will take them.
    is_served: bool,
    /// Since the server began.
    dropped: u64,
    /// How many of them an event has told of.
    mentioned: u64,
    /// And the machine's log.
    said: u64,
}

impl Sink {
    /// Which queue is its.
    pub(super) fn place(&self) -> usize {
        match self {
            Self::File(_) => 0,
            Self::Webhook(_) => 1,
            Self::MachineLog => 2,
        }
    }

    /// As the AuditLog calls it.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::File(_) => "file",
            Self::Webhook(_) => "webhook",
            Self::MachineLog => "machineLog",
        }
    }

    /// How many bytes may wait, and how many go at once.
    fn bounds(&self) -> (usize, usize) {
        match self {
            // Some 6,000 events: minutes of an ordinary cluster, seconds of one that writes all it can.
            Self::File(_) | Self::Webhook(_) => (4096 * KIB, 1024 * KIB),
            // What a serial console prints between two batches. Whoever else logs would wait behind more.
            Self::MachineLog => (256 * KIB, 2 * KIB),
        }
    }
}

/// An event as sinks get it.
pub(super) fn line(event: &Value) -> Bytes {
    event.to_string().into_bytes().into_boxed_slice().into()
}

impl Queue {
    /// Takes an event and its [`line`] if there is room. Says whether somebody has to begin to serve the queue.
    pub(super) fn push(&mut self, sink: &Arc<Sink>, event: &Value, mut text: Bytes) -> bool {
        if self.bytes + text.len() > sink.bounds().0 {
            self.count_dropped(sink, 1);
            return false;
        }
        if self.mentioned < self.dropped {
            let mut event = event.clone();
            event["annotations"]["podium.dev/dropped"] = self.dropped.to_string().into();
            (text, self.mentioned) = (line(&event), self.dropped);
        }
        self.bytes += text.len();
        self.waiting.push_back((Arc::clone(sink), text));
        !std::mem::replace(&mut self.is_served, true)
    }

    /// The oldest events, as far as they go to one sink at once. `None` ends the service.
    pub(super) fn take(&mut self) -> Option<(Arc<Sink>, Vec<Bytes>)> {
        let Some((sink, first)) = self.waiting.pop_front() else {
            (self.is_served, self.waiting) = (false, VecDeque::new());
            return None;
        };
        let (mut bytes, mut batch) = (first.len(), vec![first]);
        while let Some((_, text)) = self
            .waiting
            .pop_front_if(|(of, text)| *of == sink && bytes + text.len() <= sink.bounds().1)
        {
            bytes += text.len();
            batch.push(text);
        }
        self.bytes -= bytes;
        Some((sink, batch))
    }

    /// They are lost. That is said whenever the sum has doubled, and by the next event that finds room.
    pub(super) fn count_dropped(&mut self, sink: &Sink, events: usize) {
        self.dropped = self.dropped.saturating_add(events as u64);
        if self.dropped >= self.said.saturating_mul(2) {
            self.said = self.dropped;
            tracing::warn!(sink = sink.name(), so_far = self.dropped, "audit events are dropped");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_finds_no_room_is_counted_and_the_next_event_says_so() {
        let (mut queue, sink) = (Queue::default(), Arc::new(Sink::MachineLog));
        let event = json!({"a": "x".repeat(KIB - 8)});
        let begun = (0..300).filter(|_| queue.push(&sink, &event, line(&event))).count();
        assert_eq!((begun, queue.bytes, queue.dropped), (1, 256 * KIB, 44));
        assert_eq!(queue.take().expect("a batch").1.len(), 2);
        for _ in 0..2 {
            queue.push(&sink, &json!({}), line(&json!({})));
        }
        let rest: Vec<Bytes> = std::iter::from_fn(|| queue.take()).flat_map(|it| it.1).collect();
        assert_eq!(rest[254..], [r#"{"annotations":{"podium.dev/dropped":"44"}}"#, "{}"]);
        assert!(queue.bytes == 0 && queue.push(&sink, &event, line(&event)), "it begins anew");
    }

    #[test]
    fn a_batch_is_for_one_sink() {
        let mut queue = Queue::default();
        for backups in [1, 1, 2] {
            let sink = Arc::new(Sink::File(RetentionLimits { file_bytes: 1, backups }));
            queue.push(&sink, &json!({}), line(&json!({})));
        }
        let sizes: Vec<usize> = std::iter::from_fn(|| queue.take()).map(|it| it.1.len()).collect();
        assert_eq!(sizes, [2, 1]);
    }
}
