//! Single HTTP exchanges with a bucket: rate limit, stall detection and traffic counters.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use podium_std_ext::MutexExt as _;
use reqwest::{Body, RequestBuilder, StatusCode};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::error::BackupError;
use crate::format::OBJECT_BYTES_MAX;

/// The time without progress after which a request is abandoned. A request that makes progress has no deadline.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const PIECE_BYTES: usize = 64 << 10;
/// The traffic that may exceed the rate limit at once. It makes up for the timer's granularity.
const BURST: Duration = Duration::from_millis(50);

/// The state that all requests of one job share.
pub struct Link {
    pub(super) buffer_bytes: usize,
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    sent_bytes: u64,
    received_bytes: u64,
    bytes_per_second: Option<u64>,
    /// The time until which the traffic so far uses up the rate limit.
    busy_until: Option<Instant>,
    has_worked: bool,
    retried_error: Option<String>,
}

pub(super) struct Response {
    pub(super) status: StatusCode,
    /// Whether the body is only the requested range. Some servers say so with status 200.
    pub(super) is_partial: bool,
    pub(super) body: Vec<u8>,
}

impl Link {
    #[must_use]
    pub fn new(buffer_bytes: usize) -> Arc<Self> {
        Arc::new(Self { buffer_bytes, state: Mutex::default() })
    }

    /// Limits uploads and downloads together, also those in progress.
    pub fn set_rate_limit(&self, bytes_per_second: Option<u64>) {
        self.lock().bytes_per_second = bytes_per_second;
    }

    /// Treats an unreachable server as an outage, and not as a wrong address.
    pub fn assume_reachable(&self) {
        self.lock().has_worked = true;
    }

    /// Includes failed attempts.
    pub fn sent_bytes(&self) -> u64 {
        self.lock().sent_bytes
    }

    pub fn received_bytes(&self) -> u64 {
        self.lock().received_bytes
    }

    /// The error of a request that is being retried, unless another has succeeded since.
    pub fn retried_error(&self) -> Option<String> {
        self.lock().retried_error.clone()
    }

    pub(super) fn has_worked(&self) -> bool {
        self.lock().has_worked
    }

    pub(super) fn report_retry(&self, error: &BackupError) {
        self.lock().retried_error = Some(error.describe());
    }

    /// Sends a request for the object `name` once.
    pub(super) async fn send(
        self: &Arc<Self>,
        name: &str,
        mut request: RequestBuilder,
        body: Option<Bytes>,
    ) -> Result<Response, BackupError> {
        let progress = Arc::new(Notify::new());
        if let Some(body) = body {
            request = request
                .header("content-length", body.len())
                .body(self.stream_body(body, &progress));
        }
        let stalled = async { while timeout(STALL_TIMEOUT, progress.notified()).await.is_ok() {} };
        let response = tokio::select! {
            biased;
            response = self.receive(request, &progress) => response?,
            () = stalled => return Err(BackupError::Stalled),
        };
        if !response.status.is_success() {
            return Err(parse_error(name, &response));
        }
        let mut state = self.lock();
        state.has_worked = true;
        state.retried_error = None;
        Ok(response)
    }

    fn stream_body(self: &Arc<Self>, body: Bytes, progress: &Arc<Notify>) -> Body {
        let start = (Arc::clone(self), Arc::clone(progress), body);
        Body::wrap_stream(futures::stream::unfold(start, |(link, progress, mut rest)| async move {
            if rest.is_empty() {
                return None;
            }
            let piece = rest.split_to(rest.len().min(PIECE_BYTES));
            link.throttle(piece.len(), |state| &mut state.sent_bytes).await;
            progress.notify_one();
            Some((Ok::<_, Infallible>(piece), (link, progress, rest)))
        }))
    }

    /// Sends a request and reads its response, within the size limit and the rate limit. Notifies `progress` of each
    /// piece received.
    async fn receive(
        &self,
        request: RequestBuilder,
        progress: &Notify,
    ) -> Result<Response, BackupError> {
        // A presigned URL is a credential.
        let unreachable = |error: reqwest::Error| BackupError::Unreachable(error.without_url());
        let mut response = request.send().await.map_err(unreachable)?;
        let is_html = response
            .headers()
            .get("content-type")
            .is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        // Google Cloud Storage gives its empty responses this type.
        if is_html && response.status() == StatusCode::OK && response.content_length() != Some(0) {
            return Err(BackupError::NotS3(200));
        }
        let announced = response.content_length().unwrap_or_default().min(OBJECT_BYTES_MAX as u64);
        let mut body = Vec::with_capacity(announced as usize);
        while let Some(part) = response.chunk().await.map_err(unreachable)? {
            if body.len() + part.len() > OBJECT_BYTES_MAX {
                return Err(BackupError::Bucket(format!(
                    "sent more than {OBJECT_BYTES_MAX} bytes"
                )));
            }
            body.extend_from_slice(&part);
            for piece in part.chunks(PIECE_BYTES) {
                self.throttle(piece.len(), |state| &mut state.received_bytes).await;
                progress.notify_one();
            }
        }
        let status = response.status();
        let is_partial = status == StatusCode::PARTIAL_CONTENT
            || response.headers().contains_key("content-range");
        Ok(Response { status, is_partial, body })
    }

    async fn throttle(&self, bytes: usize, select_counter: fn(&mut LinkState) -> &mut u64) {
        let delay = {
            let mut state = self.lock();
            let counter = select_counter(&mut state);
            *counter = counter.saturating_add(bytes as u64);
            state.reserve(bytes, Instant::now())
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock_unpoisoned()
    }
}

impl LinkState {
    /// Returns how long these bytes must wait for the rate limit.
    fn reserve(&mut self, bytes: usize, now: Instant) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        let start = self.busy_until.unwrap_or(now).max(now);
        self.busy_until =
            start.checked_add(Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64));
        start.duration_since(now).saturating_sub(BURST)
    }
}

/// Reports only the S3 error code and message, because the rest may quote the request.
fn parse_error(name: &str, response: &Response) -> BackupError {
    let text = String::from_utf8_lossy(&response.body);
    let rest = text.split_once("<Code>").unwrap_or_default().1;
    let code: String = rest.chars().take_while(char::is_ascii_alphanumeric).take(64).collect();
    if response.status == StatusCode::NOT_FOUND && code == "NoSuchKey" {
        return BackupError::Missing(name.to_owned());
    }
    if code.is_empty() && matches!(response.status.as_u16(), 300..=405) {
        return BackupError::NotS3(response.status.as_u16());
    }
    let message = read_message(&text);
    BackupError::Rejected { status: response.status.as_u16(), code, message, name: name.to_owned() }
}

/// Returns the server's own explanation as one line, without words that could be a signature or a token.
fn read_message(body: &str) -> String {
    const WORD_BYTES_MAX: usize = 39;
    let rest = body.split_once("<Message>").unwrap_or_default().1;
    let escaped = rest.split_once("</Message>").unwrap_or_default().0;
    let entities =
        [("&#39;", "'"), ("&apos;", "'"), ("&#34;", "\""), ("&quot;", "\""), ("&amp;", "&")];
    let text =
        entities.iter().fold(escaped.to_owned(), |text, (entity, sign)| text.replace(entity, sign));
    let words = text
        .split(|sign: char| sign.is_whitespace() || sign.is_control())
        .filter(|word| !word.is_empty());
    let words: Vec<&str> =
        words.map(|word| if word.len() > WORD_BYTES_MAX { "…" } else { word }).collect();
    format!("{:.300}", words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_shows_the_message_of_the_bucket_without_secrets() {
        let parse = |message: &str| {
            let body =
                format!("<Error><Code>AccessDenied</Code><Message>{message}</Message></Error>");
            parse_error(
                "a",
                &Response { status: StatusCode::FORBIDDEN, is_partial: false, body: body.into() },
            )
        };
        let capped =
            parse("Cannot upload files, storage cap exceeded. See the Caps &amp; Alerts page");
        assert!(capped.is_full() && capped.to_string().ends_with("See the Caps & Alerts page"));
        let denied = parse(&format!("bad\n\u{1b}signature {}", "f".repeat(64)));
        assert!(!denied.is_full());
        assert_eq!(
            denied.to_string(),
            "the bucket returned 403 AccessDenied for a: bad signature …"
        );
    }

    #[test]
    fn rate_limit_spaces_traffic_and_saves_no_credit() {
        let mut state = LinkState { bytes_per_second: Some(1000), ..LinkState::default() };
        let start = Instant::now();
        let delays = [0, 0, 0, 60, 60]
            .map(|seconds| state.reserve(500, start + Duration::from_secs(seconds)).as_millis());
        assert_eq!(delays, [0, 450, 950, 0, 450]);
    }
}
