//! Telemetry delivery: sends one batch at a time, and retries with exponential backoff until the receiver accepts or
//! permanently rejects it.

use std::future::pending;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use podium_std_ext::format_chain;
use podium_telemetry::{Exposition, Series};
use reqwest::{StatusCode, Url};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::config::{ExportConfig, Receiver};
use crate::otlp::{self, Otlp};
use crate::reader::Reader;
use crate::syslog::Syslog;
use crate::{Exporter, syslog};

/// The interval for polling idle log files and for saving read positions. After a crash, up to this much of the logs is
/// sent twice.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Timeout per attempt. A batch is 0.5 MiB, or 1 MiB at worst.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a batch was not delivered.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error(transparent)]
    Endpoint(<Url as FromStr>::Err),
    #[error("namespace {namespace} has no Service {name} with a cluster IP")]
    NoService { namespace: String, name: String },
    #[error(transparent)]
    CaEncoding(#[from] base64::DecodeError),
    #[error(transparent)]
    CaBundle(#[from] podium_tls::NoCertificate),
    #[error("{}", format_chain(.0))]
    Http(#[from] reqwest::Error),
    #[error("receiver returned HTTP {0}")]
    Status(StatusCode),
    #[error("{endpoint}: {source}")]
    Syslog { endpoint: String, source: std::io::Error },
    #[error("no response within {SEND_TIMEOUT:?}")]
    Timeout,
}

impl DeliveryError {
    /// Whether a retry is futile. That holds only for errors about the batch itself, so a wrong address or password
    /// loses no data.
    fn is_permanent(&self) -> bool {
        matches!(self, Self::Status(status) if matches!(status.as_u16(), 400 | 413 | 422))
    }
}

/// A batch of log lines, encoded for its receiver.
struct EncodedBatch {
    body: Vec<u8>,
    lines: usize,
    is_full: bool,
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

impl DeliveryStats {
    /// Counts one attempt to send `count` lines or spans.
    fn record(&mut self, result: &Result<(), DeliveryError>, count: u64) {
        self.is_failing = result.is_err();
        match result {
            Ok(()) => self.sent = self.sent.saturating_add(count),
            Err(error) if error.is_permanent() => self.refused = self.refused.saturating_add(count),
            Err(_) => self.failures = self.failures.saturating_add(1),
        }
    }
}

/// The client for a receiver.
enum Transport<'a> {
    Otlp(Otlp<'a>, &'static str),
    Syslog(Syslog<'a>),
}

impl Exporter {
    /// Exports telemetry as configured until the future is dropped.
    pub async fn ship(self: &Arc<Self>, export: &ExportConfig) {
        let otlp = export.otlp.as_ref();
        let traces = otlp.and_then(|receiver| receiver.traces);
        // Sets the sampling rate, or turns tracing off.
        self.spans.set_sample_rate(traces.map(|traces| traces.sampling_rate_per_million));
        let log_receiver = otlp.filter(|receiver| receiver.logs != Some(false));
        let otlp_logs =
            log_receiver.map(|receiver| Transport::Otlp(Otlp::new(self, receiver), "logs"));
        let syslog_logs =
            export.syslog.as_ref().map(|receiver| Transport::Syslog(Syslog::new(self, receiver)));
        // These run until the process exits.
        let _ = tokio::join!(
            self.ship_logs(export, otlp_logs),
            self.ship_logs(export, syslog_logs),
            self.ship_spans(otlp.filter(|receiver| receiver.traces.is_some())),
        );
        pending::<()>().await;
    }

    /// Writes the exporter's metrics.
    pub fn write(&self, exposition: &mut Exposition) {
        let StatsByReceiver(series) = &self.stats;
        exposition
            .counter("podium_export_sent_total", "Log lines or spans accepted by the receiver.");
        series.for_each(|labels, stats| exposition.count(labels, stats.sent));
        exposition.counter(
            "podium_export_refused_total",
            "Log lines or spans permanently rejected by the receiver.",
        );
        series.for_each(|labels, stats| exposition.count(labels, stats.refused));
        exposition.counter(
            "podium_export_failures_total",
            "Export attempts that failed and were retried.",
        );
        series.for_each(|labels, stats| exposition.count(labels, stats.failures));
        exposition.counter(
            "podium_export_dropped_spans_total",
            "Spans dropped because the export queue was full.",
        );
        exposition.count(&[], self.spans.dropped());
    }

    /// Reads logs and sends them through `transport` in batches, until the future is dropped. Returns at once without a
    /// transport.
    async fn ship_logs(
        self: &Arc<Self>,
        export: &ExportConfig,
        transport: Option<Transport<'_>>,
    ) -> Result<(), JoinError> {
        let Some(mut transport) = transport else { return Ok(()) };
        let exporter = Arc::clone(self);
        let [name, _] = transport.labels();
        let excluded = export.exclude_namespaces.clone();
        let mut reader = spawn_blocking(move || Reader::open(exporter, name, excluded)).await?;
        let mut saved_at = Instant::now();
        loop {
            let encode = if matches!(transport, Transport::Otlp(..)) {
                otlp::logs
            } else {
                syslog::messages
            };
            let encoded;
            (encoded, reader) = spawn_blocking(move || {
                let batch = reader.read();
                let body = encode(reader.exporter(), &batch);
                (EncodedBatch { body, lines: batch.count(), is_full: batch.is_full() }, reader)
            })
            .await?;
            let EncodedBatch { body, lines, is_full } = encoded;
            if lines > 0 {
                self.send_with_retry(&mut transport, body, lines).await;
            }
            // Save the read positions. A full batch means that there is a backlog, during which they are saved only
            // once per interval.
            if reader.has_moved() && (!is_full || saved_at.elapsed() >= POLL_INTERVAL) {
                reader = spawn_blocking(move || reader.save()).await?;
                saved_at = Instant::now();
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

    /// Sends a batch with retries. Only the start and end of an outage are logged, because each log line must be
    /// exported too.
    async fn send_with_retry(&self, transport: &mut Transport<'_>, body: Vec<u8>, count: usize) {
        let body = bytes::Bytes::from(body);
        let mut backoff = INITIAL_BACKOFF;
        let labels = transport.labels();
        loop {
            let result = timeout(SEND_TIMEOUT, transport.send(&body))
                .await
                .unwrap_or(Err(DeliveryError::Timeout));
            let mut was_failing = false;
            self.stats.0.change(labels, |stats| {
                was_failing = stats.is_failing;
                stats.record(&result, count as u64);
            });
            if result.is_err() != was_failing {
                log_transition(labels, &result);
            }
            match result {
                Err(error) if !error.is_permanent() => {}
                Ok(()) | Err(_) => return,
            }
            sleep(backoff).await;
            backoff = MAX_BACKOFF.min(backoff.saturating_mul(2));
        }
    }
}

/// Logs the start or the end of an outage.
fn log_transition([receiver, signal]: [&str; 2], result: &Result<(), DeliveryError>) {
    let Err(error) = result else {
        return tracing::info!(receiver, signal, "telemetry export recovered");
    };
    let why = error.to_string();
    if error.is_permanent() {
        tracing::warn!(receiver, signal, why, "telemetry batch rejected by the receiver");
    } else {
        tracing::warn!(receiver, signal, why, "telemetry export failed; retrying");
    }
}

impl Default for StatsByReceiver {
    fn default() -> Self {
        Self(Series::new(["receiver", "signal"]))
    }
}

impl Transport<'_> {
    async fn send(&mut self, body: &bytes::Bytes) -> Result<(), DeliveryError> {
        match self {
            Self::Otlp(otlp, signal) => otlp.post(signal, body.clone()).await,
            Self::Syslog(syslog) => syslog.send(body).await,
        }
    }

    fn labels(&self) -> [&'static str; 2] {
        match self {
            Self::Otlp(_, signal) => ["otlp", signal],
            Self::Syslog(_) => ["syslog", "logs"],
        }
    }
}
