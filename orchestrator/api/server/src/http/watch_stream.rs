//! A watch on the wire: one line of JSON per event, for as long as the client wants.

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

/// How often a client that takes bookmarks gets one. Kubernetes sends one a minute; a client that comes back after a cut
/// has at most this much to see again.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// A watch without a time of its own ends after this, so that clients spread over servers again. Kubernetes: 30 to 60 minutes.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(45 * 60);

/// What a watch needs on its way.
struct WatchStream {
    watcher: Watcher,
    memory: WatchMemory,
    view: View,
    resource: Arc<Resource>,
    clock: Arc<dyn Clock>,
    first: bool,
    /// For clients that take them.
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

/// What a watch is to look like.
pub(super) struct WatchParams {
    pub(super) memory: WatchMemory,
    pub(super) view: View,
    pub(super) resource: Arc<Resource>,
    pub(super) bookmarks: bool,
    pub(super) timeout: Duration,
}

/// The answer that goes on.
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

/// The same for browsers, which cannot read an answer that goes on: each event is a message of a WebSocket.
pub(super) fn by_socket(watch: Reply, request: Parts) -> Result<Reply, Status> {
    // Those of logs are taken for it too; events are texts in any of them.
    let protocols = &["", "binary.k8s.io", "base64.binary.k8s.io"];
    let (reply, _, socket) = websocket::upgrade(Request::from_parts(request, ()), protocols)?;
    let events = BodyStream::new(watch.into_body());
    crate::panics::spawn(async move {
        match socket.await {
            Ok(socket) => websocket::tell(socket, events.filter_map(message)).await,
            Err(error) => tracing::debug!(%error, "a connection was not upgraded"),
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
                () = std::future::ready(()), if may_settle => self.memory.settle(),
            }
        }
    }

    /// The line of an event, when there is memory for it. Otherwise the watch ends before it, and its client goes on from there.
    async fn counted(&mut self, event: &WatchEvent) -> Option<Bytes> {
        let count = self.memory.room(event.object.stored_bytes()).await?;
        Some(count(self.line(event)))
    }

    /// The time is over: a client that takes bookmarks learns how far it has come.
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
