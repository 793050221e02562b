//! The two ways in which a node connects to a voter (control-plane machine): one connection per session, or one
//! multiplexed [`MuxConnection`] for all sessions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::node_watch::STREAM_TIMEOUT;
use podium_peer::{Peers, Protocol, ReachError};
use podium_std_ext::MutexExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::mux::{MuxConnection, SessionKind};

/// A fresh stream to an authenticated machine.
pub trait Session: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Session for S {}

/// The reason why no session with a voter could be opened.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DialError {
    #[error("this node knows no voter (control-plane machine) to connect to")]
    NoVoters,
    #[error("the voter is not a known machine of this cluster")]
    UnknownVoter,
    #[error(transparent)]
    Unreachable(#[from] ReachError),
    /// An error of a [`Connect`] that has its own sockets.
    #[error(transparent)]
    Io(Arc<std::io::Error>),
    #[error("the connection has ended")]
    ConnectionClosed,
    #[error("too many concurrent calls on the connection")]
    TooManyStreams,
}

impl From<std::io::Error> for DialError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(Arc::new(error))
    }
}

/// A session, or the connection error.
pub type OpenResult = Result<Box<dyn Session>, DialError>;
/// A session with its negotiated protocol, or the connection error.
pub type ConnectResult = Result<(Protocol, Box<dyn Session>), DialError>;

/// Opens sessions with voters.
pub trait VoterTransport: Send + Sync + 'static {
    /// Opens a session to the voter with this key.
    fn open<'a>(&'a self, voter: &'a [u8], purpose: SessionKind) -> BoxFuture<'a, OpenResult>;
}

/// Opens connections to machines.
pub trait Connect: Send + Sync + 'static {
    /// Connects to the machine with this key.
    fn connect<'a>(&'a self, key: &'a [u8], protocol: Protocol) -> BoxFuture<'a, ConnectResult>;
}

impl Connect for Peers {
    fn connect<'a>(&'a self, key: &'a [u8], protocol: Protocol) -> BoxFuture<'a, ConnectResult> {
        Box::pin(async move { Ok(connected(self.open(key, protocol).await?)) })
    }
}

/// Converts a peer session to the result type of [`Connect`].
#[must_use]
pub fn connected(session: podium_peer::Session) -> (Protocol, Box<dyn Session>) {
    (session.protocol(), Box::new(session.stream))
}

/// A transport with one connection per session. Used between voters, which are few.
pub struct DirectTransport(pub Arc<dyn Connect>);

impl VoterTransport for DirectTransport {
    fn open<'a>(&'a self, voter: &'a [u8], purpose: SessionKind) -> BoxFuture<'a, OpenResult> {
        Box::pin(async move { Ok(self.0.connect(voter, purpose.protocol()).await?.1) })
    }
}

/// A worker's transport: one multiplexed connection per voter. Falls back to one connection per session for an older
/// voter.
pub struct MuxTransport {
    connect: Arc<dyn Connect>,
    silence_timeout: Duration,
    voters: Mutex<BTreeMap<Vec<u8>, Arc<tokio::sync::Mutex<VoterConnection>>>>,
}

/// Connection state for one voter. Only the task that holds its lock dials.
#[derive(Default)]
struct VoterConnection {
    mux: Option<MuxConnection>,
    /// The time and error of the last failed dial.
    failure: Option<(Instant, DialError)>,
}

impl MuxTransport {
    /// Creates the transport. A connection that is unresponsive for `silence` is replaced if a new dial succeeds, which
    /// avoids TCP backoff after a partition. The old connection is kept if it responds first, so that a briefly stalled
    /// voter does not have to resend every worker's list.
    #[must_use]
    pub fn new(connect: Arc<dyn Connect>, silence: Duration) -> Self {
        Self { connect, silence_timeout: silence, voters: Mutex::default() }
    }

    /// Opens a stream on the voter's multiplexed connection. Dials if there is none, or if it is unresponsive; in that
    /// case the old connection is kept if it responds first.
    async fn open_stream(&self, voter: &[u8], purpose: SessionKind) -> OpenResult {
        let requested_at = Instant::now();
        let connection = self.find_connection(voter);
        let mut connection = connection.lock().await;
        connection.mux.take_if(|mux| mux.is_closed() || mux.unanswered_for() > STREAM_TIMEOUT);
        let dial = || self.connect.connect(voter, Protocol::Mux);
        let dialled = match (&connection.mux, &connection.failure) {
            (Some(mux), _) if mux.unanswered_for() < self.silence_timeout => {
                return mux.open(purpose);
            }
            // Callers that waited for a failed dial share its error.
            (_, Some((failed_at, error))) if *failed_at > requested_at => return Err(error.clone()),
            (Some(mux), _) => tokio::select! {
                () = mux.answered() => return mux.open(purpose),
                dialled = dial() => dialled,
            },
            (None, _) => dial().await,
        };
        match dialled {
            Ok((Protocol::Mux, session)) => {
                connection.mux.insert(MuxConnection::start(session)).open(purpose)
            }
            // An older voter needs one connection per session, with the protocol for its purpose.
            Ok((negotiated, session)) if negotiated == purpose.protocol() => Ok(session),
            Ok(_) => Ok(self.connect.connect(voter, purpose.protocol()).await?.1),
            Err(error) => {
                connection.failure = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    fn find_connection(&self, voter: &[u8]) -> Arc<tokio::sync::Mutex<VoterConnection>> {
        let mut voters = self.voters.lock_unpoisoned();
        Arc::clone(voters.entry(voter.to_vec()).or_default())
    }
}

impl VoterTransport for MuxTransport {
    fn open<'a>(&'a self, voter: &'a [u8], purpose: SessionKind) -> BoxFuture<'a, OpenResult> {
        Box::pin(self.open_stream(voter, purpose))
    }
}
