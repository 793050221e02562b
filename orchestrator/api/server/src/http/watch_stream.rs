//! Watch response streaming: one line of JSON or one protobuf frame per event.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use http::Request;
use http::request::Parts;
use http_body_util::BodyStream;
use hyper::body::Frame;
use podium_types::time::InstantExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_tungstenite::tungstenite::Message;

use crate::host_traits::Clock;
use crate::pipeline::{WatchEvent, Watcher};
use crate::status::Status;

use super::content::negotiate::{Encoding, Representation};
use super::content::protobuf;
use super::content::transform::View;
use super::response::{self, Reply};
use super::streams::websocket;
use super::watch_memory::WatchMemory;

/// Bookmark interval, as in Kubernetes. A reconnecting client replays at most this much history.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// Default watch timeout, which rebalances clients across servers. Kubernetes uses 30 to 60 minutes.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(45 * 60);
/// Events that are already available are sent together, up to this stored size.
const BATCH_BYTES: usize = 32 * 1024;
/// A busy watch sends its events at this interval, because each send costs a TLS record and a system call. With a
/// longer one, its events would arrive later than kube-apiserver's.
const BATCH_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the time before which no batch follows one of `bytes` that was sent `now`. A backlog is not delayed.
fn schedule_next_batch(bytes: usize, now: Instant) -> Option<Instant> {
    (bytes < BATCH_BYTES).then(|| now.saturating_add(BATCH_INTERVAL))
}

/// State of a watch response.
struct WatchStream {
    watcher: Watcher,
    memory: WatchMemory,
    view: View,
    clock: Arc<dyn Clock>,
    first: bool,
    allows_bookmarks: bool,
    deadline: Instant,
    /// Fires at the next bookmark or at the deadline. It is not set again for each event.
    timer: Pin<Box<Sleep>>,
    closing: watch::Receiver<bool>,
    leaderless: futures::future::BoxFuture<'static, ()>,
    next_batch_at: Option<Instant>,
    has_ended: bool,
}

/// Options of a watch response.
pub(super) struct WatchParams {
    pub(super) memory: WatchMemory,
    pub(super) view: View,
    pub(super) bookmarks: bool,
    pub(super) timeout: Duration,
    /// Ends the watch, so that the client resumes on a server that still receives events.
    pub(super) leaderless: futures::future::BoxFuture<'static, ()>,
}

/// Builds the streaming response.
pub(super) fn reply(
    watcher: Watcher,
    parameters: WatchParams,
    clock: Arc<dyn Clock>,
    closing: watch::Receiver<bool>,
) -> Reply {
    let deadline = Instant::now().saturating_add(parameters.timeout);
    let content_type = match parameters.view.form.encoding {
        Encoding::Protobuf => protobuf::WATCH_MEDIA_TYPE,
        Encoding::Json | Encoding::Yaml => "application/json",
    };
    let watch_stream = WatchStream {
        watcher,
        memory: parameters.memory,
        view: parameters.view,
        clock,
        first: true,
        allows_bookmarks: parameters.bookmarks,
        deadline,
        timer: Box::pin(sleep_until(next_wakeup(parameters.bookmarks, deadline))),
        closing,
        leaderless: parameters.leaderless,
        next_batch_at: None,
        has_ended: false,
    };
    response::stream(content_type, chunks(Box::new(watch_stream)))
}

fn next_wakeup(allows_bookmarks: bool, deadline: Instant) -> Instant {
    match allows_bookmarks {
        true => deadline.min(Instant::now().saturating_add(BOOKMARK_EVERY)),
        false => deadline,
    }
}

/// Serves a watch over a WebSocket, one message per event, for browsers that cannot read a streaming response.
pub(super) fn serve_over_websocket(watch: Reply, request: Parts) -> Result<Reply, Status> {
    // The log subprotocols are accepted too. Events are always text messages.
    let protocols = &["", "binary.k8s.io", "base64.binary.k8s.io"];
    let (reply, _, socket) = websocket::upgrade(Request::from_parts(request, ()), protocols)?;
    let events = BodyStream::new(watch.into_body());
    crate::panics::spawn(async move {
        match socket.await {
            Ok(socket) => websocket::send_all(socket, events.flat_map(messages)).await,
            Err(error) => super::streams::log_upgrade_failure(&error),
        }
    });
    Ok(reply)
}

fn messages(chunk: io::Result<Frame<Bytes>>) -> impl Stream<Item = Message> {
    let chunk = chunk.ok().and_then(|frame| frame.into_data().ok()).unwrap_or_default();
    let lines = chunk.split_inclusive(|byte| *byte == b'\n');
    let texts = lines.filter_map(|line| chunk.slice_ref(line).try_into().ok());
    stream::iter(texts.map(Message::Text).collect::<Vec<_>>())
}

fn chunks(watch_stream: Box<WatchStream>) -> impl Stream<Item = io::Result<Bytes>> + Send {
    stream::unfold(watch_stream, |mut watch_stream| async move {
        let chunk = watch_stream.next().await?;
        Some((Ok(chunk), watch_stream))
    })
}

impl WatchStream {
    /// Waits for the next batch of events or bookmark. Returns `None` when the watch has ended.
    async fn next(&mut self) -> Option<Bytes> {
        while !self.has_ended {
            if Instant::now() >= self.deadline || self.watcher.is_over() {
                self.has_ended = true;
                return self.bookmark();
            }
            let may_become_idle = self.memory.is_new() && self.watcher.bookmark().is_some();
            // Events first: a bookmark must not overtake one.
            tokio::select! {
                biased;
                event = self.watcher.next() => if !self.watcher.is_over() {
                    return self.batch(event).await;
                },
                () = closed(&mut self.closing) => break,
                () = &mut self.leaderless => break,
                () = &mut self.timer => if Instant::now() < self.deadline {
                    self.timer.as_mut().reset(next_wakeup(self.allows_bookmarks, self.deadline));
                    if let Some(bookmark) = self.bookmark() {
                        return Some(bookmark);
                    }
                },
                // Nothing else is ready, so a new watch moves to the memory pool for idle watches.
                () = std::future::ready(()), if may_become_idle => self.memory.mark_idle(),
            }
        }
        None
    }

    /// Encodes an event together with those that are ready after it. Returns `None` if no memory is available; the
    /// watch then closes, and the client resumes before these events.
    async fn batch(&mut self, first: Result<WatchEvent, Status>) -> Option<Bytes> {
        if let Some(due) = self.next_batch_at
            && Instant::now() < due
        {
            sleep_until(due).await;
        }
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        let error = loop {
            match next {
                Some(Ok(event)) => {
                    bytes += event.object.stored_bytes();
                    events.push(event);
                }
                Some(Err(status)) if !self.watcher.is_over() => break Some(Box::new(status)),
                Some(Err(_)) | None => break None,
            }
            next = (bytes < BATCH_BYTES).then(|| self.watcher.next().now_or_never()).flatten();
        };
        let attach_reservation = self.memory.reserve(bytes).await?;
        self.next_batch_at = schedule_next_batch(bytes, Instant::now());
        Some(attach_reservation(self.encode(&events, error.as_deref())))
    }

    fn bookmark(&mut self) -> Option<Bytes> {
        if !self.allows_bookmarks {
            return None;
        }
        let bookmark = self.watcher.bookmark()?;
        Some(self.encode(&[bookmark], None))
    }

    /// Encodes events, followed by the error that ends the watch, if any.
    fn encode(&mut self, events: &[WatchEvent], error: Option<&Status>) -> Bytes {
        if self.view.form.shape == Representation::Table {
            self.view.now = self.clock.now().wall;
        }
        let mut out = Vec::new();
        let mut push =
            |event| self.view.push_event(&mut out, event, std::mem::take(&mut self.first));
        let failure = events.iter().find_map(|event| push(event).err());
        if let Some(status) = failure.as_ref().or(error) {
            self.has_ended = true;
            self.view.push_error(&mut out, status);
        }
        out.into()
    }
}

/// Waits until the server closes its streams.
pub(super) async fn closed(closing: &mut watch::Receiver<bool>) {
    // An error means that the server is gone, which closes its streams too.
    let _ = closing.wait_for(|closing| *closing).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_watch_without_a_backlog_is_delayed_and_by_2_ms_at_most() {
        let now = Instant::now();
        assert_eq!(schedule_next_batch(100, now), Some(now + Duration::from_millis(2)));
        assert_eq!(schedule_next_batch(BATCH_BYTES, now), None);
    }
}
