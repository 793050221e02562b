//! Batched delivery of audit events to the audit backends (sinks). Each sink has a queue, whose delivery task runs only while the queue is
//! non-empty.
//!
//! A failed batch is retried with exponential backoff, each time with the sink's current configuration. No events are lost if a wrong URL
//! is corrected before the queue fills. A sink may receive a batch twice.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::queue::{Queue, Sink, line};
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
            let text = text.get_or_insert_with(|| line(event)).clone();
            if self.queue(sink.queue_index()).push(sink, event, text) {
                self.busy.send_modify(|busy| *busy += 1);
                self.runtime.spawn(Arc::clone(self).serve(sink.queue_index()));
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

    fn queue(&self, place: usize) -> MutexGuard<'_, Queue> {
        self.queues[place].lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn serve(self: Arc<Self>, place: usize) {
        loop {
            sleep(BATCH_DELAY).await;
            let Some((sink, batch)) = self.queue(place).take() else { break };
            if !self.deliver_with_retry(Arc::clone(&sink), &batch).await {
                self.queue(place).count_dropped(&sink, batch.len());
            }
        }
        self.busy.send_modify(|busy| *busy -= 1);
    }

    /// Delivers a batch with retries and returns whether it was accepted.
    async fn deliver_with_retry(&self, mut sink: Arc<Sink>, batch: &[Bytes]) -> bool {
        let (mut pause, mut closed) = (BATCH_DELAY, self.closed.subscribe());
        loop {
            match self.deliver(&sink, batch).await {
                Ok(()) => return true,
                Err(Failure::Permanent(why)) => {
                    tracing::warn!(
                        sink = sink.name(),
                        why,
                        "audit sink rejected a batch of events"
                    );
                    return false;
                }
                Err(Failure::Transient(why)) if pause == BATCH_DELAY => {
                    tracing::warn!(
                        sink = sink.name(),
                        why,
                        "cannot deliver audit events; retrying"
                    );
                }
                Err(Failure::Transient(_)) => {}
            }
            if timeout(pause, closed.wait_for(|closed| *closed)).await.is_ok() {
                return false;
            }
            pause = BACKOFF_MAX.min(pause.saturating_mul(2));
            let Some(setup) = self.setup() else { return false };
            let Some(current_sink) =
                setup.sinks.iter().find(|it| it.queue_index() == sink.queue_index())
            else {
                return false;
            };
            sink = Arc::clone(current_sink);
        }
    }

    async fn deliver(&self, sink: &Sink, batch: &[Bytes]) -> Result<(), Failure> {
        let lines = batch.to_vec();
        let written = match sink {
            Sink::Webhook(callee) => {
                let callbacks = &self.environment.callbacks;
                return match callbacks.post(callee, list(batch), WEBHOOK_LIMITS).await {
                    Ok(_) | Err(CallError::TooLarge(_)) => Ok(()),
                    Err(error @ CallError::Refused(400 | 413 | 422)) => {
                        Err(Failure::Permanent(error.to_string()))
                    }
                    Err(error) => Err(Failure::Transient(error.to_string())),
                };
            }
            Sink::File(room) => {
                let nowhere =
                    || Failure::Permanent("this server has no audit log directory".to_owned());
                let (folder, room) = (self.folder.get().ok_or_else(nowhere)?.clone(), *room);
                spawn_blocking(move || files::append(&folder, room, &lines))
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

/// An EventList.
fn list(batch: &[Bytes]) -> Bytes {
    let head = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
    [&head[..], &batch.join(&b','), b"]}"].concat().into()
}
