//! Watch response streaming: one line of JSON per event.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use http::Request;
use http::request::Parts;
use http_body_util::BodyStream;
use hyper::body::Frame;
use podium_types::Resource;
use podium_types::time::InstantExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_tungstenite::tungstenite::Message;

use crate::host_traits::Clock;
use crate::pipeline::{WatchEvent, Watcher};
use crate::status::Status;

use super::content::transform::View;
use super::response::{self, Reply};
use super::streams::websocket;
use super::watch_memory::WatchMemory;

/// Bookmark interval, as in Kubernetes. A reconnecting client replays at most this much history.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// Default watch timeout, which rebalances clients across servers. Kubernetes uses 30 to 60 minutes.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(45 * 60);

/// State of a watch response.
struct WatchStream {
    watcher: Watcher,
    memory: WatchMemory,
    view: View,
    resource: Arc<Resource>,
    clock: Arc<dyn Clock>,
    first: bool,
    /// Set if the client allows bookmarks.
    next_bookmark: Option<Instant>,
    deadline: Instant,
    closing: watch::Receiver<bool>,
    state: State,
}

#[derive(PartialEq)]
enum State {
    Running,
    Ended,
}

/// Options of a watch response.
pub(super) struct WatchParams {
    pub(super) memory: WatchMemory,
    pub(super) view: View,
    pub(super) resource: Arc<Resource>,
    pub(super) bookmarks: bool,
    pub(super) timeout: Duration,
}

/// Builds the streaming response.
pub(super) fn reply(
    watcher: Watcher,
    wanted: WatchParams,
    clock: Arc<dyn Clock>,
    closing: watch::Receiver<bool>,
) -> Reply {
    let now = Instant::now();
    let watching = WatchStream {
        watcher,
        memory: wanted.memory,
        view: wanted.view,
        resource: wanted.resource,
        clock,
        first: true,
        next_bookmark: wanted.bookmarks.then(|| now.saturating_add(BOOKMARK_EVERY)),
        deadline: now.saturating_add(wanted.timeout),
        closing,
        state: State::Running,
    };
    response::json_stream(lines(watching))
}

/// Serves a watch over a WebSocket, one message per event, for browsers that cannot read a streaming response.
pub(super) fn by_socket(watch: Reply, request: Parts) -> Result<Reply, Status> {
    // The log subprotocols are accepted too. Events are always text messages.
    let protocols = &["", "binary.k8s.io", "base64.binary.k8s.io"];
    let (reply, _, socket) = websocket::upgrade(Request::from_parts(request, ()), protocols)?;
    let events = BodyStream::new(watch.into_body());
    crate::panics::spawn(async move {
        match socket.await {
            Ok(socket) => websocket::send_all(socket, events.filter_map(message)).await,
            Err(error) => {
                tracing::debug!(%error, "failed to upgrade the connection to a streaming protocol");
            }
        }
    });
    Ok(reply)
}

async fn message(event: io::Result<Frame<Bytes>>) -> Option<Message> {
    let line = event.ok()?.into_data().ok()?;
    Some(Message::Text(line.try_into().ok()?))
}

fn lines(watching: WatchStream) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(watching, |mut watching| async move {
        let line = watching.next().await?;
        Some((line, watching))
    })
}

impl WatchStream {
    async fn next(&mut self) -> Option<Bytes> {
        if self.state == State::Ended {
            return None;
        }
        loop {
            if Instant::now() >= self.deadline {
                return self.last();
            }
            let may_settle = self.memory.is_new() && self.watcher.bookmark().is_some();
            // Events first: a bookmark must not overtake one.
            tokio::select! {
                biased;
                event = self.watcher.next() => return match event {
                    Ok(event) => self.counted(&event).await,
                    Err(_) if self.watcher.is_over() => self.last(),
                    Err(status) => Some(self.error(&status)),
                },
                () = closed(&mut self.closing) => {
                    self.state = State::Ended;
                    return None;
                }
                () = sleep_until(self.deadline) => return self.last(),
                () = at(self.next_bookmark) => {
                    self.next_bookmark = Some(Instant::now().saturating_add(BOOKMARK_EVERY));
                    if let Some(bookmark) = self.watcher.bookmark() {
                        return Some(self.line(&bookmark));
                    }
                }
                () = std::future::ready(()), if may_settle => self.memory.mark_idle(),
            }
        }
    }

    /// Encodes an event once memory is reserved. Otherwise the watch closes before the event, and the client resumes there.
    async fn counted(&mut self, event: &WatchEvent) -> Option<Bytes> {
        let count = self.memory.reserve(event.object.stored_bytes()).await?;
        Some(count(self.line(event)))
    }

    /// Ends the watch on timeout, with a final bookmark if the client allows one.
    fn last(&mut self) -> Option<Bytes> {
        self.state = State::Ended;
        let bookmark = self.next_bookmark.and_then(|_| self.watcher.bookmark())?;
        Some(self.line(&bookmark))
    }

    fn line(&mut self, event: &WatchEvent) -> Bytes {
        self.view.now = self.clock.now().wall;
        let object = self.view.event_object(&self.resource, &event.object, self.first);
        self.first = false;
        framed(event.kind.as_str(), &object)
    }

    fn error(&mut self, status: &Status) -> Bytes {
        self.state = State::Ended;
        framed("ERROR", status.to_json().to_string().as_bytes())
    }
}

fn framed(kind: &str, object: &[u8]) -> Bytes {
    let mut line = Vec::with_capacity(object.len() + 40);
    line.extend_from_slice(format!(r#"{{"type":"{kind}","object":"#).as_bytes());
    line.extend_from_slice(object);
    line.extend_from_slice(b"}\n");
    line.into()
}

/// Waits until the server closes its streams.
pub(super) async fn closed(closing: &mut watch::Receiver<bool>) {
    // An error means that the server is gone, which closes its streams too.
    let _ = closing.wait_for(|closing| *closing).await;
}

async fn at(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => std::future::pending().await,
    }
}
