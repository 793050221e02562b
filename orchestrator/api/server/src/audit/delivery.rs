//! Batched delivery of audit events to the audit backends (sinks). Each sink has a queue, whose delivery task runs only
//! while the queue is non-empty.
//!
//! A failed batch is retried with exponential backoff, each time with the sink's current configuration. No events are
//! lost if a wrong URL is corrected before the queue fills. A sink may receive a batch twice.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use podium_std_ext::MutexExt as _;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::queue::{Queue, Sink, serialize_event};
use super::{Auditor, files};
use crate::webhook_client::{CallError, CallLimits};

/// Batching delay. Events arrive in bursts, and no request waits for their delivery.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// Maximum retry backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Audit webhook call limits. Only the response status matters.
const WEBHOOK_LIMITS: CallLimits =
    CallLimits { time: Duration::from_secs(30), response_bytes_max: 64 * 1024 };
/// Time allowed for flushing at shutdown: enough for a few batches.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A batch delivery error.
enum Failure {
    /// A retry may succeed.
    Transient(String),
    /// The batch will never be accepted.
    Permanent(String),
}

impl Auditor {
    /// Queues an event for these sinks without blocking.
    pub(super) fn send(self: &Arc<Self>, sinks: &[&Arc<Sink>], event: &Value) {
        let mut text = None;
        for sink in sinks {
            let text = text.get_or_insert_with(|| serialize_event(event)).clone();
            if self.queue(sink.queue_index()).push(sink, event, text) {
                self.busy.send_modify(|busy| *busy += 1);
                self.runtime.spawn(Arc::clone(self).drain_queue(sink.queue_index()));
            }
        }
    }

    /// Waits briefly for the queues to drain, then disables retries.
    pub(crate) async fn close(&self) {
        let mut busy = self.busy.subscribe();
        if timeout(FLUSH_TIMEOUT, busy.wait_for(|busy| *busy == 0)).await.is_err() {
            tracing::warn!("shutting down with undelivered audit events");
        }
        self.closed.send_replace(true);
    }

    fn queue(&self, queue_index: usize) -> MutexGuard<'_, Queue> {
        self.queues[queue_index].lock_unpoisoned()
    }

    /// Delivers the batches of one queue until it is empty.
    async fn drain_queue(self: Arc<Self>, queue_index: usize) {
        loop {
            sleep(BATCH_DELAY).await;
            let Some((sink, batch)) = self.queue(queue_index).take() else { break };
            if !self.deliver_with_retry(Arc::clone(&sink), &batch).await {
                self.queue(queue_index).count_dropped(&sink, batch.len());
            }
        }
        self.busy.send_modify(|busy| *busy -= 1);
    }

    /// Delivers a batch with retries and returns whether it was accepted.
    async fn deliver_with_retry(&self, mut sink: Arc<Sink>, batch: &[Bytes]) -> bool {
        let mut backoff = BATCH_DELAY;
        let mut closed = self.closed.subscribe();
        loop {
            match self.deliver(&sink, batch).await {
                Ok(()) => return true,
                Err(Failure::Permanent(reason)) => {
                    tracing::warn!(
                        sink = sink.name(),
                        why = reason,
                        "audit sink rejected a batch of events"
                    );
                    return false;
                }
                // Log only the first failure.
                Err(Failure::Transient(reason)) if backoff == BATCH_DELAY => {
                    tracing::warn!(
                        sink = sink.name(),
                        why = reason,
                        "cannot deliver audit events; retrying"
                    );
                }
                Err(Failure::Transient(_)) => {}
            }
            if timeout(backoff, closed.wait_for(|closed| *closed)).await.is_ok() {
                return false;
            }
            backoff = BACKOFF_MAX.min(backoff.saturating_mul(2));
            // The sink may have been reconfigured or removed during the wait.
            let Some(config) = self.read_config() else { return false };
            let Some(current_sink) =
                config.sinks.iter().find(|candidate| candidate.queue_index() == sink.queue_index())
            else {
                return false;
            };
            sink = Arc::clone(current_sink);
        }
    }

    /// Makes one attempt to write a batch to a sink.
    async fn deliver(&self, sink: &Sink, batch: &[Bytes]) -> Result<(), Failure> {
        let lines = batch.to_vec();
        let written = match sink {
            Sink::Webhook(target) => {
                let webhook_client = &self.environment.webhook_client;
                return match webhook_client
                    .post(target, wrap_in_event_list(batch), WEBHOOK_LIMITS)
                    .await
                {
                    // `TooLarge` concerns the body of a successful response, which is not needed.
                    Ok(_) | Err(CallError::TooLarge(_)) => Ok(()),
                    Err(error @ CallError::Refused(400 | 413 | 422)) => {
                        Err(Failure::Permanent(error.to_string()))
                    }
                    Err(error) => Err(Failure::Transient(error.to_string())),
                };
            }
            Sink::File(retention) => {
                let no_directory =
                    || Failure::Permanent("this server has no audit log directory".to_owned());
                let directory = self.directory.get().ok_or_else(no_directory)?.clone();
                let retention = *retention;
                spawn_blocking(move || files::append(&directory, retention, &lines))
            }
            Sink::MachineLog => spawn_blocking(move || {
                for line in lines {
                    tracing::info!(target: "audit", "{}", String::from_utf8_lossy(&line));
                }
                Ok(())
            }),
        };
        let written = written.await.map_err(|error| Failure::Permanent(error.to_string()))?;
        written.map_err(|error| Failure::Transient(error.to_string()))
    }
}

/// Wraps a batch of serialized events in an audit EventList.
fn wrap_in_event_list(batch: &[Bytes]) -> Bytes {
    let head = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
    [&head[..], &batch.join(&b','), b"]}"].concat().into()
}
