//! Discovery and bootstrap protocol (`podium-meet/1`) between machines that share a token.
//!
//! Every machine keeps one outbound request-response session to each peer with a known address (but see
//! [`crate::large_cluster`]). A peer counts as reachable only while that outbound session works, so two machines that
//! report each other as reachable can connect in both directions.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use podium_bootstrap::{
    BootstrapState, Fingerprint, Hello, JoinResponse, MachineIdentity, MemberSet, PeerRequestError,
    UNPROVEN_VOTER_TOKEN,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::frame::{self, FrameError};
use crate::join_credential::{JoinCredential, JoiningMachine, TokenSignature};
use crate::peers::Shared;
use crate::tls::{AuthenticatedStream, Protocol};
use crate::token_proof::{ProofError, Side, exchange, sanitize_name};

/// Maximum frame size. A status message (hello) that lists seven peers and gossips the addresses of [`GOSSIP_MAX`] more
/// takes about 10 kB.
pub(crate) const FRAME_BYTES: usize = 64 * 1024;
/// Maximum number of peers whose addresses are gossiped in one status message (hello).
pub(crate) const GOSSIP_MAX: usize = 64;
/// Retry delay after a token mismatch, which needs a config change.
const WRONG_TOKEN_WAIT: Duration = Duration::from_secs(30);
/// Delay before redialling an address that turned out to be this machine's own. It may later be assigned to another
/// machine.
const OWN_ADDRESS_WAIT: Duration = Duration::from_secs(60);
/// Maximum logged length of a join rejection, which may quote the joining machine's self-reported name.
const REASON_CHARS_MAX: usize = 300;

/// A machine's status message (hello) with transport metadata.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HelloFrame {
    pub(crate) hello: Hello,
    /// A random value that changes at each process start.
    pub(crate) epoch: u64,
    /// The message's sequence number since the process started.
    pub(crate) count: u64,
    /// The sender's addresses.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Gossiped peer addresses.
    pub(crate) known: Vec<(Fingerprint, Vec<SocketAddr>)>,
}

/// The versioned wire format of a peer's request. Each new version adds a variant.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    V1(RequestV1),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RequestV1 {
    Hello(Box<HelloFrame>),
    Propose(MemberSet),
    Join(MachineIdentity),
    /// An operator's override of the initial members, sent by the `operator` module.
    Narrow(BTreeSet<Fingerprint>),
    /// A [`RequestV1::Join`] with proof of the voter token.
    JoinToVote(MachineIdentity, [u8; 32]),
    /// A [`RequestV1::Join`] signed with a join token.
    JoinByToken(MachineIdentity, TokenSignature),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    V1(ReplyV1),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ReplyV1 {
    Hello(Box<HelloFrame>),
    Accepted,
    Refused(String),
    Joined(Box<JoinResponse>),
}

/// A request to send over the session to a peer.
pub(crate) enum Command {
    Propose(MemberSet, oneshot::Sender<Result<(), PeerRequestError>>),
    Join(MachineIdentity, oneshot::Sender<Result<JoinResponse, PeerRequestError>>),
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error("cannot connect to the peer: {0}")]
    Unreachable(std::io::Error),
    #[error("timed out connecting to the peer")]
    TimedOut,
    #[error(transparent)]
    Proof(#[from] ProofError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the peer's claimed identity does not match its TLS key")]
    AnotherKey,
    #[error("unexpected response from the peer during discovery")]
    UnexpectedResponse,
    #[error("the cluster is too large for full-mesh discovery")]
    LargeCluster,
}

/// The reason why a join request has no valid credential. The message is sent to the joining machine.
#[derive(Debug, thiserror::Error)]
enum CredentialError {
    #[error("the cluster.joinToken signature is invalid")]
    InvalidSignature,
    #[error("the contacted voter has no cluster.voterToken")]
    NoVoterToken,
    #[error("cluster.voterToken does not match the cluster's voter token")]
    WrongVoterToken,
}

/// How a status message (hello) arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HelloOrigin {
    /// The peer sent it on its own session.
    Request,
    /// It answers this machine's, which shows that the peer is reachable.
    Response,
}

/// The credentials that a peer has proven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TrustLevel {
    /// The peer has the identity key of a cluster machine, but not the cluster token.
    Key,
    /// The peer has the cluster token, but not the voter token.
    Token,
    /// The peer has all tokens that this machine has.
    Full,
}

/// The outcome of dialling an address.
enum HandshakeOutcome {
    /// A session was established and has ended.
    Session,
    /// The address belongs to this machine.
    OwnAddress,
    /// A session to that peer already exists.
    AlreadyConnected,
}

/// Dials an address and runs the session until it breaks.
pub(crate) async fn dial(shared: Arc<Shared>, address: SocketAddr) {
    let (worked, wait) = match run_session(&shared, address).await {
        Ok(HandshakeOutcome::Session | HandshakeOutcome::AlreadyConnected) => {
            (true, Duration::ZERO)
        }
        Ok(HandshakeOutcome::OwnAddress) => (true, OWN_ADDRESS_WAIT),
        Err(error) => {
            tracing::debug!(%address, %error, "cannot establish a discovery session");
            let has_wrong_token =
                matches!(error, HandshakeError::Proof(ProofError::AnotherToken { .. }));
            (false, if has_wrong_token { WRONG_TOKEN_WAIT } else { Duration::ZERO })
        }
    };
    shared.address_book().finish_dial(address, worked, wait, shared.now());
    shared.address_book_changed.notify_one();
}

/// Connects to an address, authenticates the peer and exchanges status messages (hellos) until the session ends. An
/// error means that no session was established.
async fn run_session(
    shared: &Arc<Shared>,
    address: SocketAddr,
) -> Result<HandshakeOutcome, HandshakeError> {
    let connected = timeout(shared.pace.connect, shared.tls.connect(address, Protocol::Meet)).await;
    let mut secured =
        connected.map_err(|_| HandshakeError::TimedOut)?.map_err(HandshakeError::Unreachable)?;
    let key = secured.fingerprint;
    shared.address_book().record_key(address, key, shared.now());
    if key == shared.me {
        return Ok(HandshakeOutcome::OwnAddress);
    }
    let trust = authenticate(shared, &mut secured, Side::Client).await?;
    let (commands, command_queue) = mpsc::channel(4);
    if !shared.sessions.begin(key, commands) {
        return Ok(HandshakeOutcome::AlreadyConnected);
    }
    tracing::debug!(%address, %key, "discovery session started");
    let ended = tokio::select! {
        ended = run_client(shared, &mut secured, trust, command_queue) => ended,
        () = shared.wait_until_out_of_scope(&key) => Err(HandshakeError::LargeCluster),
    };
    shared.sessions.end(&key);
    match ended {
        Err(error) => {
            tracing::debug!(%address, %key, %error, "discovery session ended");
            Ok(HandshakeOutcome::Session)
        }
        Ok(never) => match never {},
    }
}

/// Runs mutual authentication with the cluster token. Warns of a token mismatch unless the peer's key belongs to a
/// cluster machine.
async fn authenticate(
    shared: &Shared,
    secured: &mut AuthenticatedStream,
    side: Side,
) -> Result<TrustLevel, ProofError> {
    let tokens = (&shared.tokens, shared.voter_token.as_ref());
    match exchange(secured, side, tokens, (shared.me, &shared.name), &shared.pace).await {
        Ok(proven) if proven.is_vouched => Ok(TrustLevel::Full),
        Ok(_) => Ok(TrustLevel::Token),
        Err(ProofError::AnotherToken { .. }) if shared.services.knows(&secured.key) => {
            Ok(TrustLevel::Key)
        }
        Err(error) => {
            if let ProofError::AnotherToken { name } = &error {
                let ip = secured.remote.ip();
                let key = secured.fingerprint;
                shared.warnings.record(format!("{ip} ({name}, key {key}): proves another token"));
            }
            Err(error)
        }
    }
}

/// Runs the dialling side of a session: exchanges status messages (hellos), and sends queued join requests and
/// bootstrap proposals between them.
async fn run_client(
    shared: &Arc<Shared>,
    secured: &mut AuthenticatedStream,
    trust: TrustLevel,
    mut command_queue: mpsc::Receiver<Command>,
) -> Result<std::convert::Infallible, HandshakeError> {
    let time_limit = shared.pace.peer_timeout;
    let mut published = shared.published.subscribe();
    let is_named = shared.join_token.as_ref().is_some_and(|it| it.names_voter(secured.fingerprint));
    loop {
        published.mark_unchanged();
        let request = Request::V1(RequestV1::Hello(Box::new(shared.hello())));
        frame::send(&mut secured.stream, &request, time_limit).await?;
        match frame::receive(&mut secured.stream, FRAME_BYTES, time_limit).await? {
            Reply::V1(ReplyV1::Hello(hello)) => {
                record_hello(shared, (secured.fingerprint, trust), *hello, HelloOrigin::Response)?;
            }
            Reply::V1(_) => return Err(HandshakeError::UnexpectedResponse),
        }
        let command = tokio::select! {
            command = command_queue.recv() => command,
            _ = published.changed() => None,
            () = sleep(shared.pace.hello) => None,
        };
        // A caller that has given up can retry. Hellos also carry the outcome of a proposal.
        match command {
            // Otherwise a worker's config would suffice to create a rogue cluster that the intended voters would join.
            Some(Command::Join(_, caller)) if trust != TrustLevel::Full && !is_named => {
                let _ = caller.send(Err(PeerRequestError::UnprovenVoterToken));
            }
            Some(Command::Join(machine, caller)) => {
                let _ = caller.send(send_join(shared, secured, machine).await?);
            }
            Some(Command::Propose(set, caller)) => {
                let _ = caller.send(send_proposal(shared, secured, set).await?);
            }
            None => {}
        }
    }
}

/// The inner error is the peer's rejection, after which the session goes on.
async fn send_join(
    shared: &Shared,
    secured: &mut AuthenticatedStream,
    machine: MachineIdentity,
) -> Result<Result<JoinResponse, PeerRequestError>, HandshakeError> {
    let time_limit = shared.pace.peer_timeout;
    frame::send(&mut secured.stream, &Request::V1(join_request(shared, machine)), time_limit)
        .await?;
    // A join takes several store writes.
    let Reply::V1(reply) =
        frame::receive(&mut secured.stream, FRAME_BYTES, time_limit.saturating_mul(4)).await?;
    match reply {
        ReplyV1::Joined(joined) => Ok(Ok(*joined)),
        ReplyV1::Refused(reason) => Ok(Err(PeerRequestError::Refused(reason))),
        ReplyV1::Accepted | ReplyV1::Hello(_) => Err(HandshakeError::UnexpectedResponse),
    }
}

/// The inner error is the peer's rejection, after which the session goes on.
async fn send_proposal(
    shared: &Shared,
    secured: &mut AuthenticatedStream,
    set: MemberSet,
) -> Result<Result<(), PeerRequestError>, HandshakeError> {
    let time_limit = shared.pace.peer_timeout;
    frame::send(&mut secured.stream, &Request::V1(RequestV1::Propose(set)), time_limit).await?;
    let Reply::V1(reply) = frame::receive(&mut secured.stream, FRAME_BYTES, time_limit).await?;
    match reply {
        ReplyV1::Accepted => Ok(Ok(())),
        ReplyV1::Refused(reason) => Ok(Err(PeerRequestError::Refused(reason))),
        ReplyV1::Hello(_) | ReplyV1::Joined(_) => Err(HandshakeError::UnexpectedResponse),
    }
}

/// Serves a peer until it disconnects. Calls `identified` once the peer has proven the token.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    mut secured: AuthenticatedStream,
    identified: impl FnOnce(),
) {
    let key = secured.fingerprint;
    let remote = secured.remote;
    let trust = match authenticate(shared, &mut secured, Side::Server).await {
        Ok(trust) => trust,
        Err(error) => return tracing::debug!(%remote, %error, "peer authentication failed"),
    };
    identified();
    if let Err(error) = serve_requests(shared, &mut secured, trust).await {
        tracing::debug!(%remote, %key, %error, "inbound discovery session ended");
    }
}

/// Answers a peer's status messages (hellos), join requests and bootstrap requests, as far as its `trust` level
/// permits.
async fn serve_requests(
    shared: &Arc<Shared>,
    secured: &mut AuthenticatedStream,
    trust: TrustLevel,
) -> Result<(), HandshakeError> {
    let time_limit = shared.pace.peer_timeout;
    let key = secured.fingerprint;
    let from = (key, secured.remote.ip());
    loop {
        // The peer sends a hello every second.
        let Request::V1(request) =
            frame::receive(&mut secured.stream, FRAME_BYTES, time_limit.saturating_mul(2)).await?;
        let reply = match request {
            RequestV1::Hello(hello) => {
                // Also learn the address that the peer connects from, with the port that it listens on.
                let ports = hello.addresses.iter().map(SocketAddr::port).take(1);
                let observed_address: Vec<_> =
                    ports.map(|port| SocketAddr::new(secured.remote.ip(), port)).collect();
                shared.learn(&observed_address, Some(key));
                record_hello(shared, (key, trust), *hello, HelloOrigin::Request)?;
                ReplyV1::Hello(Box::new(shared.hello()))
            }
            _ if trust == TrustLevel::Key => {
                ReplyV1::Refused("cluster.token does not match the cluster's token".to_owned())
            }
            RequestV1::Join(machine) => {
                admit(shared, from, machine, check_voter_token(shared, key, None)).await?
            }
            RequestV1::JoinToVote(machine, voucher) => {
                admit(shared, from, machine, check_voter_token(shared, key, Some(voucher))).await?
            }
            RequestV1::JoinByToken(machine, signed) => {
                let credential = signed.verify(key).ok_or(CredentialError::InvalidSignature);
                admit(shared, from, machine, credential).await?
            }
            RequestV1::Narrow(_) | RequestV1::Propose(_) if trust != TrustLevel::Full => {
                ReplyV1::Refused(format!("the requester {UNPROVEN_VOTER_TOKEN}"))
            }
            // An operator asks to bootstrap with only these machines.
            RequestV1::Narrow(only) => match shared.services.narrow(only).await {
                Ok(()) => ReplyV1::Accepted,
                Err(refusal) => ReplyV1::Refused(refusal.to_string()),
            },
            RequestV1::Propose(set) => match shared.services.propose(key, set).await {
                Ok(()) => ReplyV1::Accepted,
                Err(refusal) => ReplyV1::Refused(refusal.to_string()),
            },
        };
        frame::send(&mut secured.stream, &Reply::V1(reply), time_limit).await?;
    }
}

/// Records the peer's status message (hello). A peer without the voter token is treated as join-only, regardless of its
/// config.
fn record_hello(
    shared: &Shared,
    (key, trust): (Fingerprint, TrustLevel),
    mut frame: HelloFrame,
    origin: HelloOrigin,
) -> Result<(), HandshakeError> {
    let hello = &mut frame.hello;
    if trust != TrustLevel::Full && hello.standing.cluster().is_none() {
        if hello.expect > 0 {
            let name = sanitize_name(&hello.machine.name);
            shared.warnings.record_once(format!("{name} (key {key}): {UNPROVEN_VOTER_TOKEN}"));
        }
        // A machine that expects no initial voters is join-only.
        hello.expect = 0;
        hello.choice = None;
        hello.standing = BootstrapState::Blank { accepted: None };
    }
    if frame.hello.machine.fingerprint() != key {
        return Err(HandshakeError::AnotherKey);
    }
    shared.record_hello(key, frame, origin);
    Ok(())
}

/// Builds this machine's join request.
fn join_request(shared: &Shared, machine: MachineIdentity) -> RequestV1 {
    match (&shared.join_token, &shared.voter_token) {
        (Some(token), _) => RequestV1::JoinByToken(machine, token.sign(shared.me)),
        (None, Some(token)) => RequestV1::JoinToVote(machine, token.voucher(shared.me)),
        (None, None) => RequestV1::Join(machine),
    }
}

/// Returns the join credential of the machine `key`, which has proven the cluster token. `voucher` is its proof of the
/// voter token, if it sent one.
fn check_voter_token(
    shared: &Shared,
    key: Fingerprint,
    voucher: Option<[u8; 32]>,
) -> Result<JoinCredential, CredentialError> {
    let may_vote = match (&shared.voter_token, voucher) {
        // This machine was configured as an initial voter without a voter token, so the cluster uses none.
        (None, _) if shared.hello().hello.expect > 0 => true,
        // A promoted worker has no voter token, but the cluster may still use one.
        (None, Some(_)) => return Err(CredentialError::NoVoterToken),
        (_, None) => false,
        (Some(token), Some(voucher)) if token.vouches(key, &voucher) => true,
        (Some(_), Some(_)) => return Err(CredentialError::WrongVoterToken),
    };
    Ok(JoinCredential::Founding { may_vote })
}

/// Handles a join request from the machine authenticated as `key` at `address`.
async fn admit(
    shared: &Shared,
    (key, address): (Fingerprint, IpAddr),
    machine: MachineIdentity,
    credential: Result<JoinCredential, CredentialError>,
) -> Result<ReplyV1, HandshakeError> {
    if machine.fingerprint() != key {
        return Err(HandshakeError::AnotherKey);
    }
    let name = sanitize_name(&machine.name);
    let joined = match credential {
        Ok(ticket) => {
            let services = Arc::clone(&shared.services);
            let applicant = JoiningMachine { machine, address, ticket };
            podium_tasks::ThreadPool::General
                .run(async move { services.join(applicant).await })
                .await
        }
        Err(error) => Err(error.into()),
    };
    Ok(match joined {
        Ok(joined) => ReplyV1::Joined(Box::new(joined)),
        Err(refusal) => {
            let reason = refusal.to_string();
            let logged = reason.chars().filter(|letter| !letter.is_control());
            let logged: String = logged.take(REASON_CHARS_MAX).collect();
            shared.warnings.record(format!("{address} ({name}) cannot join: {logged}"));
            ReplyV1::Refused(reason)
        }
    })
}

#[cfg(test)]
mod tests;
