//! `podium-trunk/1`: all sessions of a worker with one voter, as lanes of one connection.
//!
//! A voter of 10,000 workers has 10,000 descriptors for them, and no handshake for a call. On a lane is said what would be said on a
//! connection of its own: [`crate::worker`]'s protocol, or [`crate::heartbeat`]'s. A lane that is not read holds up no other, and a
//! large share delays the answer to a beat by one window at most.
//!
//! ```text
//!  frame: kind (u8) · lane (u32) · length (u16) · so many bytes        little endian
//!
//!  0 open for calls, 1 open for beats     the worker's alone
//!  2 bytes of the lane                    no more than the other end has allowed: at first a window
//!  3 half a window more is allowed
//!  4 the lane is closed, both ways        kinds that are not known are passed over
//! ```

mod streams;

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use podium_api::node_watch::NodeDetail;
use podium_peer::Protocol;
use tokio::io::ReadBuf;
use tokio::task::AbortHandle;

use crate::heartbeat::{self, HeartbeatTable};
use crate::transport::{OpenResult, Session};
use crate::worker::{self, AuthenticatedNode, NodeService};
use streams::{MuxStream, MuxStreams};

/// A record of TLS.
const READ_BYTES: usize = 16 * 1024;

/// What a session with a voter is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionKind {
    /// A feed, or calls.
    Calls,
    /// Heartbeats.
    Beats,
}

impl SessionKind {
    /// On a connection of its own.
    #[must_use]
    pub fn protocol(self) -> Protocol {
        match self {
            Self::Calls => Protocol::Node,
            Self::Beats => Protocol::Beat,
        }
    }
}

/// The worker's end. Dropping it ends the connection and all its lanes.
pub struct MuxConnection {
    lanes: MuxStreams,
    carrier: AbortHandle,
}

impl MuxConnection {
    /// On a connection on which nothing has been said.
    #[must_use]
    pub fn start(session: impl Session) -> Self {
        let mut carrier = MuxDriver { session, lanes: MuxStreams::default() };
        let lanes = carrier.lanes.clone();
        let carry = poll_fn(move |context| {
            // A voter opens none.
            carrier.receive(context, &mut |_, lane| drop(lane))?;
            carrier.send(context)?;
            Poll::<io::Result<()>>::Pending
        });
        Self { lanes, carrier: tokio::spawn(carry).abort_handle() }
    }

    /// One more lane.
    ///
    /// # Errors
    /// There are too many, or the connection is over.
    pub fn open(&self, purpose: SessionKind) -> OpenResult {
        Ok(Box::new(self.lanes.open(purpose)?))
    }

    /// Whether the connection is.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.carrier.is_finished() || self.lanes.is_over()
    }

    /// How long ago something was said after which nothing has come.
    #[must_use]
    pub fn owes_for(&self) -> Duration {
        self.lanes.owed().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns when something has come since the last that was said. One at a time may wait.
    pub async fn answered(&self) {
        poll_fn(|context| self.lanes.poll_answered(context)).await;
    }
}

impl Drop for MuxConnection {
    fn drop(&mut self) {
        self.carrier.abort();
    }
}

/// The voter's end, for a node whose key has been checked. A machine without a `desk` only hears beats.
///
/// # Errors
/// How the connection has ended.
pub async fn serve(
    session: impl Session,
    visitor: &AuthenticatedNode,
    desk: Option<&NodeService>,
    board: &HeartbeatTable,
) -> io::Result<()> {
    carry(session, |purpose, lane| async move {
        let node = &visitor.node;
        // Each in a box of its own size, for there are tens of thousands.
        let ended = match (purpose, desk) {
            // Voters have connections of their own: nobody here is believed about others.
            (SessionKind::Beats, _) => {
                let served = Box::pin(heartbeat::serve(lane, node, false, board));
                served.await.map_err(|error| error.to_string())
            }
            (SessionKind::Calls, Some(desk)) => {
                let served = Box::pin(worker::serve_in(NodeDetail::Digests, lane, desk, visitor));
                served.await.map_err(|error| error.to_string())
            }
            (SessionKind::Calls, None) => Err("this node is no voter".to_owned()),
        };
        if let Err(error) = ended {
            tracing::debug!(node, ?purpose, error, "a lane of a worker ended");
        }
    })
    .await
}

/// Serves all lanes in the task of their connection: what they say in one turn leaves in one write.
async fn carry<F: Future<Output = ()>>(
    session: impl Session,
    serve: impl Fn(SessionKind, MuxStream) -> F,
) -> io::Result<()> {
    let mut carrier = MuxDriver { session, lanes: MuxStreams::default() };
    let mut served = FuturesUnordered::new();
    poll_fn(move |context| {
        carrier.receive(context, &mut |purpose, lane| served.push(serve(purpose, lane)))?;
        while let Poll::Ready(Some(())) = served.poll_next_unpin(context) {}
        carrier.send(context)?;
        Poll::Pending
    })
    .await
}

/// Moves bytes between a connection and its lanes, which end with it.
struct MuxDriver<S> {
    session: S,
    lanes: MuxStreams,
}

impl<S: Session> MuxDriver<S> {
    /// Takes all that has come.
    fn receive(
        &mut self,
        context: &mut Context<'_>,
        opened: &mut impl FnMut(SessionKind, MuxStream),
    ) -> io::Result<()> {
        let mut room = [MaybeUninit::uninit(); READ_BYTES];
        loop {
            let mut bytes = ReadBuf::uninit(&mut room);
            if Pin::new(&mut self.session).poll_read(context, &mut bytes)?.is_pending() {
                return Ok(());
            }
            if bytes.filled().is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            for (purpose, lane) in self.lanes.receive(bytes.filled())? {
                opened(purpose, lane);
            }
        }
    }

    /// Gives the connection as much as it takes.
    fn send(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let mut session = Pin::new(&mut self.session);
        let mut send = |context: &mut Context<'_>| {
            ready!(self.lanes.poll_send(context, session.as_mut()))?;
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
        self.lanes.end();
    }
}

#[cfg(test)]
mod tests;
