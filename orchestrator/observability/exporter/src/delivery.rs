//! Telemetry delivery: sends one batch at a time, and retries with exponential backoff until the receiver accepts or permanently rejects
//! it.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use podium_telemetry::{Exposition, Series};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::config::{ExportConfig, Receiver};
use crate::otlp::{self, Otlp};
use crate::reader::Reader;
use crate::syslog::Syslog;
use crate::{Exporter, syslog};

/// The interval for polling idle log files and for saving read positions. After a crash, up to this much of the logs is sent twice.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Initial and maximum retry backoff.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));
/// Timeout per attempt. A batch is 0.5 MiB, or 1 MiB at worst.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// A delivery failure with a human-readable message.
pub(crate) enum Failure {
    /// A transient failure; a retry may succeed.
    Transient(String),
    /// The batch is permanently rejected.
    Permanent(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self::Transient(why)
    }
}

/// Delivery counters by receiver and signal.
#[derive(Debug)]
pub struct StatsByReceiver(Series<2, DeliveryStats>);

#[derive(Debug, Default)]
struct DeliveryStats {
    sent: u64,
    refused: u64,
    failures: u64,
    is_failing: bool,
}

/// The client for a receiver.
enum Transport<'a> {
    Otlp(Otlp<'a>, &'static str),
    Syslog(Syslog<'a>),
}

impl Exporter {
    /// Exports telemetry as configured until the future is dropped.
    pub async fn ship(self: &Arc<Self>, export: &ExportConfig) {
        let of_otlp = export.otlp.as_ref();
        let traces = of_otlp.and_then(|receiver| receiver.traces);
        self.spans.want(traces.map(|it| it.sampling_rate_per_million));
        let logs = of_otlp.filter(|receiver| receiver.logs != Some(false));
        let logs = logs.map(|receiver| Transport::Otlp(Otlp::new(self, receiver), "logs"));
        let messages = export.syslog.as_ref().map(|it| Transport::Syslog(Syslog::new(self, it)));
        // These run until the process exits.
        let _ = tokio::join!(
            self.ship_logs(export, logs),
            self.ship_logs(export, messages),
            self.ship_spans(of_otlp.filter(|_| traces.is_some())),
        );
        pending::<()>().await;
    }

    /// Writes the exporter's metrics.
    pub fn write(&self, exposition: &mut Exposition) {
        let StatsByReceiver(tallies) = &self.stats;
        exposition
            .counter("podium_export_sent_total", "Log lines or spans accepted by the receiver.");
        tallies.each(|labels, tally| exposition.count(labels, tally.sent));
        exposition.counter(
            "podium_export_refused_total",
            "Log lines or spans permanently rejected by the receiver.",
        );
        tallies.each(|labels, tally| exposition.count(labels, tally.refused));
        exposition.counter(
            "podium_export_failures_total",
            "Export attempts that failed and were retried.",
        );
        tallies.each(|labels, tally| exposition.count(labels, tally.failures));
        exposition.counter(
            "podium_export_dropped_spans_total",
            "Spans dropped because the export queue was full.",
        );
        exposition.count(&[], self.spans.dropped());
    }

    async fn ship_logs(
        self: &Arc<Self>,
        export: &ExportConfig,
        transport: Option<Transport<'_>>,
    ) -> Result<(), JoinError> {
        let Some(mut transport) = transport else { return Ok(()) };
        let (exporter, [name, _]) = (Arc::clone(self), transport.labels());
        let excluded = export.exclude_namespaces.clone();
        let mut reader = spawn_blocking(move || Reader::open(exporter, name, excluded)).await?;
        let mut saved = Instant::now();
        loop {
            let encode = if matches!(transport, Transport::Otlp(..)) {
                otlp::logs
            } else {
                syslog::messages
            };
            let (count, is_full, body);
            (count, is_full, body, reader) = spawn_blocking(move || {
                let batch = reader.read();
                (batch.count(), batch.is_full(), encode(reader.exporter(), &batch), reader)
            })
            .await?;
            if count > 0 {
                self.send_with_retry(&mut transport, body, count).await;
            }
            if reader.has_moved() && (!is_full || saved.elapsed() >= POLL_INTERVAL) {
                reader = spawn_blocking(move || reader.save()).await?;
                saved = Instant::now();
            }
            if !is_full {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn ship_spans(&self, receiver: Option<&Receiver>) {
        let Some(receiver) = receiver else { return };
        let mut transport = Transport::Otlp(Otlp::new(self, receiver), "traces");
        loop {
            sleep(POLL_INTERVAL).await;
            let spans = self.spans.take();
            if !spans.is_empty() {
                let count = spans.len();
                self.send_with_retry(&mut transport, otlp::traces(self, spans), count).await;
            }
        }
    }

    /// Sends a batch with retries. Only the start and end of an outage are logged, because each log line must be exported too.
    async fn send_with_retry(&self, transport: &mut Transport<'_>, body: Vec<u8>, count: usize) {
        let (body, mut pause) = (bytes::Bytes::from(body), RETRY.0);
        let labels @ [receiver, signal] = transport.labels();
        loop {
            let sending = async {
                match transport {
                    Transport::Otlp(otlp, signal) => otlp.post(signal, body.clone()).await,
                    Transport::Syslog(syslog) => syslog.send(&body).await,
                }
            };
            let late = |_| Err(format!("no response within {SEND_TIMEOUT:?}").into());
            let sent = timeout(SEND_TIMEOUT, sending).await.unwrap_or_else(late);
            let mut was_failing = false;
            self.stats.0.change(labels, |tally| {
                was_failing = std::mem::replace(&mut tally.is_failing, sent.is_err());
                match sent {
                    Ok(()) => tally.sent = tally.sent.saturating_add(count as u64),
                    Err(Failure::Permanent(_)) => {
                        tally.refused = tally.refused.saturating_add(count as u64);
                    }
                    Err(Failure::Transient(_)) => tally.failures = tally.failures.saturating_add(1),
                }
            });
            match (&sent, was_failing) {
                (Ok(()), true) => tracing::info!(receiver, signal, "telemetry export recovered"),
                (Err(Failure::Permanent(why)), false) => {
                    tracing::warn!(
                        receiver,
                        signal,
                        why,
                        "telemetry batch rejected by the receiver"
                    );
                }
                (Err(Failure::Transient(why)), false) => {
                    tracing::warn!(receiver, signal, why, "telemetry export failed; retrying");
                }
                (Ok(()), false) | (Err(_), true) => {}
            }
            if !matches!(sent, Err(Failure::Transient(_))) {
                return;
            }
            sleep(pause).await;
            pause = RETRY.1.min(pause.saturating_mul(2));
        }
    }
}

impl Default for StatsByReceiver {
    fn default() -> Self {
        Self(Series::new(["receiver", "signal"]))
    }
}

impl Transport<'_> {
    fn labels(&self) -> [&'static str; 2] {
        match self {
            Self::Otlp(_, signal) => ["otlp", signal],
            Self::Syslog(_) => ["syslog", "logs"],
        }
    }
}
