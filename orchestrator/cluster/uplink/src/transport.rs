//! The two ways in which a node connects to a voter (control-plane machine): one connection per session, or one multiplexed
//! [`MuxConnection`] for all sessions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::node_watch::STREAM_TIMEOUT;
use podium_peer::{Peers, Protocol};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::mux::{MuxConnection, SessionKind};

/// A fresh stream to an authenticated machine.
pub trait Session: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Session for S {}

/// A session, or the connection error.
pub type OpenResult = Result<Box<dyn Session>, String>;
/// A session with its negotiated protocol, or the connection error.
pub type ConnectResult = Result<(Protocol, Box<dyn Session>), String>;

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
        Box::pin(async move { self.open(key, protocol).await.map(connected) })
    }
}

/// Converts a peer session to the result type of [`Connect`].
#[must_use]
pub fn connected(session: podium_peer::Session) -> (Protocol, Box<dyn Session>) {
    (session.protocol(), Box::new(session.stream))
}

/// One connection per session. Used between voters, which are few.
pub struct DirectTransport(pub Arc<dyn Connect>);

impl VoterTransport for DirectTransport {
    fn open<'a>(&'a self, voter: &'a [u8], purpose: SessionKind) -> BoxFuture<'a, OpenResult> {
        Box::pin(async move { Ok(self.0.connect(voter, purpose.protocol()).await?.1) })
    }
}

/// A worker's transport: one multiplexed connection per voter. Falls back to one connection per session for an older voter.
pub struct MuxTransport {
    connect: Arc<dyn Connect>,
    silence: Duration,
    voters: Mutex<BTreeMap<Vec<u8>, Arc<tokio::sync::Mutex<VoterConnection>>>>,
}

/// Connection state for one voter. Only the lock holder dials.
#[derive(Default)]
struct VoterConnection {
    trunk: Option<MuxConnection>,
    /// When and why dialling failed last.
    failure: Option<(Instant, String)>,
}

impl MuxTransport {
    /// Creates the transport. A connection that is unresponsive for `silence` is replaced if a new dial succeeds, which avoids TCP backoff
    /// after a partition. The old connection is kept if it responds first, so that a briefly stalled voter does not have to resend every
    /// worker's list.
    #[must_use]
    pub fn new(connect: Arc<dyn Connect>, silence: Duration) -> Self {
        Self { connect, silence, voters: Mutex::default() }
    }

    async fn lane(&self, voter: &[u8], purpose: SessionKind) -> OpenResult {
        let (requested_at, line) = (Instant::now(), self.line(voter));
        let mut line = line.lock().await;
        line.trunk.take_if(|trunk| trunk.is_over() || trunk.unanswered_for() > STREAM_TIMEOUT);
        let dial = || self.connect.connect(voter, Protocol::Trunk);
        let dialled = match (&line.trunk, &line.failure) {
            (Some(trunk), _) if trunk.unanswered_for() < self.silence => {
                return trunk.open(purpose);
            }
            // Callers that waited for a failed dial share its error.
            (_, Some((at, reason))) if *at > requested_at => return Err(reason.clone()),
            (Some(trunk), _) => tokio::select! {
                () = trunk.answered() => return trunk.open(purpose),
                dialled = dial() => dialled,
            },
            (None, _) => dial().await,
        };
        match dialled {
            Ok((Protocol::Trunk, session)) => {
                line.trunk.insert(MuxConnection::start(session)).open(purpose)
            }
            Ok((negotiated, session)) if negotiated == purpose.protocol() => Ok(session),
            Ok(_) => Ok(self.connect.connect(voter, purpose.protocol()).await?.1),
            Err(reason) => {
                line.failure = Some((Instant::now(), reason.clone()));
                Err(reason)
            }
        }
    }

    fn line(&self, voter: &[u8]) -> Arc<tokio::sync::Mutex<VoterConnection>> {
        let mut voters = self.voters.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(voters.entry(voter.to_vec()).or_default())
    }
}

impl VoterTransport for MuxTransport {
    fn open<'a>(&'a self, voter: &'a [u8], purpose: SessionKind) -> BoxFuture<'a, OpenResult> {
        Box::pin(self.lane(voter, purpose))
    }
}
