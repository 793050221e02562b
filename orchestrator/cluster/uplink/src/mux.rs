//! Stream multiplexing (`podium-trunk/1`): all of a worker's sessions with one voter (control-plane machine) share one
//! connection.
//!
//! A voter needs one file descriptor per worker and no handshake per call. Each stream carries the same protocol as a
//! dedicated connection: [`crate::worker`] or [`crate::heartbeat`]. An unread stream blocks no other, and a large list
//! delays a heartbeat acknowledgement by at most one flow-control window.
//!
//! ```text
//!  frame: kind (u8) · stream ID (u32) · length (u16) · payload         little endian
//!
//!  0 open for calls, 1 open for heartbeats     sent only by the worker
//!  2 data                                      limited by the receiver's credit, initially one window
//!  3 grant half a window of credit
//!  4 close both directions                     unknown kinds are ignored
//! ```

mod byte_queue;
mod streams;

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use podium_api::node_watch::NodeDetail;
use podium_peer::Protocol;
use podium_tasks::ThreadPool;
use tokio::io::ReadBuf;
use tokio::task::AbortHandle;

use crate::heartbeat::{self, HeartbeatTable};
use crate::transport::{OpenResult, Session};
use crate::worker::{self, AuthenticatedNode, NodeService};
use streams::{MuxStream, MuxStreams};

/// Read buffer size: one TLS record.
const READ_BYTES: usize = 16 * 1024;

/// The type of a session with a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionKind {
    /// A session for a watch stream or for API calls.
    Calls,
    /// A session for heartbeats.
    Beats,
}

impl SessionKind {
    /// Returns the protocol to use if this session has a dedicated connection instead of a multiplexed one.
    #[must_use]
    pub fn protocol(self) -> Protocol {
        match self {
            Self::Calls => Protocol::Node,
            Self::Beats => Protocol::Beat,
        }
    }
}

/// The worker's end of a multiplexed connection. Dropping it closes the connection and all streams.
pub struct MuxConnection {
    streams: MuxStreams,
    driver: AbortHandle,
}

impl MuxConnection {
    /// Starts multiplexing on a fresh connection.
    #[must_use]
    pub fn start(session: impl Session) -> Self {
        let mut driver = MuxDriver { session, streams: MuxStreams::default() };
        let streams = driver.streams.clone();
        let drive = poll_fn(move |context| {
            // A voter never opens streams.
            driver.receive(context, &mut |_, stream| drop(stream))?;
            driver.send(context)?;
            Poll::<io::Result<()>>::Pending
        });
        Self { streams, driver: ThreadPool::Raft.spawn(drive).abort_handle() }
    }

    /// Opens a stream. Fails at the stream limit or if the connection is closed.
    pub fn open(&self, purpose: SessionKind) -> OpenResult {
        Ok(Box::new(self.streams.open(purpose)?))
    }

    /// Whether the connection is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.driver.is_finished() || self.streams.is_closed()
    }

    /// Returns how long sent data has gone without any response.
    #[must_use]
    pub fn unanswered_for(&self) -> Duration {
        self.streams.unanswered_since().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Resolves once data has arrived after the last send. Supports one waiter at a time.
    pub async fn answered(&self) {
        poll_fn(|context| self.streams.poll_answered(context)).await;
    }
}

impl Drop for MuxConnection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Serves an authenticated worker's connection until it ends. `service` handles API calls and watches; without it, only
/// heartbeats are accepted.
pub async fn serve(
    session: impl Session,
    peer: &AuthenticatedNode,
    service: Option<&NodeService>,
    table: &HeartbeatTable,
) -> io::Result<()> {
    drive_streams(session, |purpose, stream| async move {
        let node = &peer.node;
        // Box each future separately, because there are tens of thousands.
        let ended = match (purpose, service) {
            // Voters use dedicated connections, so peer reports on this one are untrusted.
            (SessionKind::Beats, _) => {
                let served = Box::pin(heartbeat::serve(stream, node, false, table));
                served.await.map_err(|error| error.to_string())
            }
            (SessionKind::Calls, Some(service)) => {
                let service = service.clone();
                let peer = peer.clone();
                let served = ThreadPool::General.run(async move {
                    worker::serve_with_detail(NodeDetail::Digests, stream, &service, &peer).await
                });
                served.await.map_err(|error| error.to_string())
            }
            (SessionKind::Calls, None) => {
                Err("cannot serve the worker's API calls: this node is not a voter".to_owned())
            }
        };
        if let Err(error) = ended {
            tracing::debug!(node, ?purpose, error, "a worker's stream ended");
        }
    })
    .await
}

/// Polls the streams' futures in the connection's task, so that a heartbeat and its acknowledgement cost one poll.
async fn drive_streams<F: Future<Output = ()>>(
    session: impl Session,
    serve: impl Fn(SessionKind, MuxStream) -> F,
) -> io::Result<()> {
    let mut driver = MuxDriver { session, streams: MuxStreams::default() };
    let mut served = FuturesUnordered::new();
    let stream_waker = Arc::new(StreamWaker::default());
    let waker = Waker::from(Arc::clone(&stream_waker));
    poll_fn(move |context| {
        stream_waker.task.register(context.waker());
        stream_waker.is_due.store(true, Ordering::SeqCst);
        driver.receive(context, &mut |purpose, stream| served.push(serve(purpose, stream)))?;
        // The swap makes visible what preceded a suppressed wakeup on another thread.
        stream_waker.is_due.swap(false, Ordering::SeqCst);
        while let Poll::Ready(Some(())) = served.poll_next_unpin(&mut Context::from_waker(&waker)) {
        }
        driver.send(context)?;
        Poll::Pending
    })
    .await
}

/// Wakes a connection's task, unless it is about to poll its streams. Otherwise each message would schedule the task a
/// second time.
#[derive(Default)]
struct StreamWaker {
    task: AtomicWaker,
    is_due: AtomicBool,
}

impl Wake for StreamWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_due.swap(true, Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

/// Moves bytes between a connection and its streams. Dropping it closes the streams.
struct MuxDriver<S> {
    session: S,
    streams: MuxStreams,
}

impl<S: Session> MuxDriver<S> {
    /// Reads all available data, and calls `on_open` for each stream that the peer opens. [`Self::send`] must follow in
    /// the same poll.
    fn receive(
        &mut self,
        context: &mut Context<'_>,
        on_open: &mut impl FnMut(SessionKind, MuxStream),
    ) -> io::Result<()> {
        self.streams.suspend_wakeups();
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        loop {
            let mut bytes = ReadBuf::uninit(&mut buffer);
            if Pin::new(&mut self.session).poll_read(context, &mut bytes)?.is_pending() {
                return Ok(());
            }
            if bytes.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            for (purpose, stream) in self.streams.receive(bytes.filled())? {
                on_open(purpose, stream);
            }
        }
    }

    /// Writes as much as the connection accepts.
    fn send(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let mut session = Pin::new(&mut self.session);
        let mut send = |context: &mut Context<'_>| {
            ready!(self.streams.poll_send(context, session.as_mut()))?;
            session.as_mut().poll_flush(context)
        };
        match send(context) {
            Poll::Ready(sent) => sent,
            Poll::Pending => Ok(()),
        }
    }
}

impl<S> Drop for MuxDriver<S> {
    fn drop(&mut self) {
        self.streams.close_all();
    }
}

#[cfg(test)]
mod tests;
