//! Bounded queue of audit events for a sink, with a count of dropped events. No I/O.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;

use super::files::RetentionLimits;
use crate::webhook_client::WebhookTarget;

const KIB: usize = 1024;

/// An audit backend.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sink {
    File(RetentionLimits),
    Webhook(WebhookTarget),
    MachineLog,
}

/// The event queue for one type of sink.
#[derive(Default)]
pub(super) struct Queue {
    /// Pending events, each with its destination.
    waiting: VecDeque<(Arc<Sink>, Bytes)>,
    bytes: usize,
    /// Whether a task is draining the queue.
    is_draining: bool,
    /// Events dropped since the server started.
    dropped: u64,
    /// The drop count last reported in an audit event.
    annotated_drops: u64,
    /// The drop count last reported in the machine log.
    logged_drops: u64,
}

impl Sink {
    /// Returns the index of the sink's queue.
    pub(super) fn queue_index(&self) -> usize {
        match self {
            Self::File(_) => 0,
            Self::Webhook(_) => 1,
            Self::MachineLog => 2,
        }
    }

    /// Returns the sink's field name in the AuditLog.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::File(_) => "file",
            Self::Webhook(_) => "webhook",
            Self::MachineLog => "machineLog",
        }
    }

    /// Returns the capacity of the sink's queue.
    fn capacity_bytes(&self) -> usize {
        match self {
            // About 6,000 events: minutes at typical load, seconds at peak write load.
            Self::File(_) | Self::Webhook(_) => 4096 * KIB,
            Self::MachineLog => 256 * KIB,
        }
    }

    /// Returns the size limit of a batch.
    fn batch_bytes(&self) -> usize {
        match self {
            Self::File(_) | Self::Webhook(_) => 1024 * KIB,
            // A serial console can print this much between batches. More would block other log writers.
            Self::MachineLog => 2 * KIB,
        }
    }
}

/// Serializes an event for the sinks.
pub(super) fn serialize_event(event: &Value) -> Bytes {
    event.to_string().into_bytes().into_boxed_slice().into()
}

impl Queue {
    /// Queues an event's serialized `text` unless the queue is full. Returns true if the caller must start a drain
    /// task.
    pub(super) fn push(&mut self, sink: &Arc<Sink>, event: &Value, mut text: Bytes) -> bool {
        if self.bytes + text.len() > sink.capacity_bytes() {
            self.count_dropped(sink, 1);
            return false;
        }
        if self.annotated_drops < self.dropped {
            let mut event = event.clone();
            event["annotations"]["podium.dev/dropped"] = self.dropped.to_string().into();
            (text, self.annotated_drops) = (serialize_event(&event), self.dropped);
        }
        self.bytes += text.len();
        self.waiting.push_back((Arc::clone(sink), text));
        !std::mem::replace(&mut self.is_draining, true)
    }

    /// Takes the next batch, whose events all go to the same sink. On `None`, the task that drains the queue must exit.
    pub(super) fn take(&mut self) -> Option<(Arc<Sink>, Vec<Bytes>)> {
        let Some((sink, first)) = self.waiting.pop_front() else {
            (self.is_draining, self.waiting) = (false, VecDeque::new());
            return None;
        };
        let mut bytes = first.len();
        let mut batch = vec![first];
        while let Some((_, text)) = self.waiting.pop_front_if(|(destination, text)| {
            *destination == sink && bytes + text.len() <= sink.batch_bytes()
        }) {
            bytes += text.len();
            batch.push(text);
        }
        self.bytes -= bytes;
        Some((sink, batch))
    }

    /// Counts dropped events. The total is logged whenever it doubles, and annotated on the next queued event.
    pub(super) fn count_dropped(&mut self, sink: &Sink, events: usize) {
        self.dropped = self.dropped.saturating_add(events as u64);
        if self.dropped >= self.logged_drops.saturating_mul(2) {
            self.logged_drops = self.dropped;
            tracing::warn!(
                sink = sink.name(),
                so_far = self.dropped,
                "dropping audit events that could not be delivered to the sink"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn dropped_events_are_counted_and_reported_in_the_next_event() {
        let (mut queue, sink) = (Queue::default(), Arc::new(Sink::MachineLog));
        let event = json!({"a": "x".repeat(KIB - 8)});
        let begun = (0..300).filter(|_| queue.push(&sink, &event, serialize_event(&event))).count();
        assert_eq!((begun, queue.bytes, queue.dropped), (1, 256 * KIB, 44));
        assert_eq!(queue.take().expect("a batch").1.len(), 2);
        for _ in 0..2 {
            queue.push(&sink, &json!({}), serialize_event(&json!({})));
        }
        let rest: Vec<Bytes> = std::iter::from_fn(|| queue.take()).flat_map(|it| it.1).collect();
        assert_eq!(rest[254..], [r#"{"annotations":{"podium.dev/dropped":"44"}}"#, "{}"]);
        assert!(
            queue.bytes == 0 && queue.push(&sink, &event, serialize_event(&event)),
            "it begins anew"
        );
    }

    #[test]
    fn batch_contains_events_for_one_sink_only() {
        let mut queue = Queue::default();
        for backups in [1, 1, 2] {
            let sink = Arc::new(Sink::File(RetentionLimits { file_bytes: 1, backups }));
            queue.push(&sink, &json!({}), serialize_event(&json!({})));
        }
        let sizes: Vec<usize> = std::iter::from_fn(|| queue.take()).map(|it| it.1.len()).collect();
        assert_eq!(sizes, [2, 1]);
    }
}
