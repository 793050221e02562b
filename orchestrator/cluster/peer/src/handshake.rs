//! Discovery and bootstrap protocol (`podium-meet/1`) between machines that share a token.
//!
//! Every machine keeps one outbound request-response session to each peer with a known address (but see [`crate::large_cluster`]). A peer
//! counts as reachable only while that outbound session works, so two machines that report each other as reachable can connect in both
//! directions.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use podium_bootstrap::{
    BootstrapState, Fingerprint, Hello, JoinResponse, MachineIdentity, MemberSet,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::frame::{self, FrameError};
use crate::join_credential::{JoinCredential, JoiningMachine, TokenSignature};
use crate::peers::Shared;
use crate::tls::{AuthenticatedStream, Protocol};
use crate::token_proof::{ProofError, Side, exchange, printable};

/// Maximum frame size. A status message (hello) that lists seven peers and gossips the addresses of [`GOSSIP_MAX`] more takes about 10 kB.
pub(crate) const FRAME_BYTES: usize = 64 * 1024;
/// Maximum number of peers whose addresses are gossiped in one status message (hello).
pub(crate) const GOSSIP_MAX: usize = 64;
/// Retry delay after a token mismatch, which needs a config change.
const WRONG_TOKEN_WAIT: Duration = Duration::from_secs(30);
/// Delay before redialling an address that turned out to be this machine's own. It may later be assigned to another machine.
const MYSELF_WAIT: Duration = Duration::from_secs(60);
/// Maximum logged length of a join rejection, which may quote the joining machine's self-reported name.
const REASON_CHARS_MAX: usize = 300;
const UNVOUCHED: &str = "does not prove this machine's cluster.voterToken: its token is different or missing, or it runs an older version";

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
    Propose(MemberSet, oneshot::Sender<Result<(), String>>),
    Join(MachineIdentity, oneshot::Sender<Result<JoinResponse, String>>),
}

/// The reason why a session ended.
#[derive(Debug, thiserror::Error)]
enum MeetError {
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
    Mismatch,
    #[error("the cluster is too large for full-mesh discovery")]
    Crowded,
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
    Myself,
    /// A session to that peer already exists.
    Already,
}

/// Dials an address and runs the session until it breaks.
pub(crate) async fn dial(shared: Arc<Shared>, address: SocketAddr) {
    let (worked, wait) = match session(&shared, address).await {
        Ok(HandshakeOutcome::Session | HandshakeOutcome::Already) => (true, Duration::ZERO),
        Ok(HandshakeOutcome::Myself) => (true, MYSELF_WAIT),
        Err(error) => {
            tracing::debug!(%address, %error, "cannot establish a discovery session");
            let wrong = matches!(error, MeetError::Proof(ProofError::AnotherToken { .. }));
            (false, if wrong { WRONG_TOKEN_WAIT } else { Duration::ZERO })
        }
    };
    shared.book().done(address, worked, wait, shared.now());
    shared.book_changed.notify_one();
}

async fn session(shared: &Arc<Shared>, address: SocketAddr) -> Result<HandshakeOutcome, MeetError> {
    let connected = timeout(shared.pace.connect, shared.tls.connect(address, Protocol::Meet)).await;
    let mut secured =
        connected.map_err(|_| MeetError::TimedOut)?.map_err(MeetError::Unreachable)?;
    let key = secured.fingerprint;
    shared.book().found(address, key, shared.now());
    if key == shared.me {
        return Ok(HandshakeOutcome::Myself);
    }
    let trust = prove(shared, &mut secured, Side::Client).await?;
    let (commands, command_queue) = mpsc::channel(4);
    if !shared.sessions.begin(key, commands) {
        return Ok(HandshakeOutcome::Already);
    }
    tracing::debug!(%address, %key, "discovery session started");
    let ended = tokio::select! {
        ended = run_client(shared, &mut secured, trust, command_queue) => ended,
        () = shared.parted(&key) => Err(MeetError::Crowded),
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

/// Runs mutual authentication with the cluster token. Warns of a token mismatch unless the peer's key belongs to a cluster machine.
async fn prove(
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
                let (ip, key) = (secured.remote.ip(), secured.fingerprint);
                shared.warnings.record(format!("{ip} ({name}, key {key}): proves another token"));
            }
            Err(error)
        }
    }
}

async fn run_client(
    shared: &Arc<Shared>,
    secured: &mut AuthenticatedStream,
    trust: TrustLevel,
    mut command_queue: mpsc::Receiver<Command>,
) -> Result<std::convert::Infallible, MeetError> {
    let time_limit = shared.pace.peer_timeout;
    let mut said = shared.published.subscribe();
    loop {
        said.mark_unchanged();
        let request = Request::V1(RequestV1::Hello(Box::new(shared.hello())));
        frame::send(&mut secured.stream, &request, time_limit).await?;
        match frame::receive(&mut secured.stream, FRAME_BYTES, time_limit).await? {
            Reply::V1(ReplyV1::Hello(hello)) => {
                record_hello(shared, (secured.fingerprint, trust), *hello, true)?;
            }
            Reply::V1(_) => return Err(MeetError::Mismatch),
        }
        let wish = tokio::select! {
            wish = command_queue.recv() => wish,
            _ = said.changed() => None,
            () = sleep(shared.pace.hello) => None,
        };
        if let Some(Command::Join(machine, answer)) = wish {
            // Otherwise a worker's config would suffice to create a rogue cluster that the intended voters would join.
            if trust != TrustLevel::Full {
                let _ = answer.send(Err(format!("the contacted machine {UNVOUCHED}")));
                continue;
            }
            let request = Request::V1(join_request(shared, machine));
            frame::send(&mut secured.stream, &request, time_limit).await?;
            // A join takes several store writes.
            let limit = time_limit.saturating_mul(4);
            let answered = match frame::receive(&mut secured.stream, FRAME_BYTES, limit).await? {
                Reply::V1(ReplyV1::Joined(joined)) => Ok(*joined),
                Reply::V1(ReplyV1::Refused(reason)) => Err(reason),
                Reply::V1(ReplyV1::Accepted | ReplyV1::Hello(_)) => {
                    return Err(MeetError::Mismatch);
                }
            };
            // The caller may have given up, and can retry.
            let _ = answer.send(answered);
        } else if let Some(Command::Propose(set, answer)) = wish {
            let request = Request::V1(RequestV1::Propose(set));
            frame::send(&mut secured.stream, &request, time_limit).await?;
            let answered =
                match frame::receive(&mut secured.stream, FRAME_BYTES, time_limit).await? {
                    Reply::V1(ReplyV1::Accepted) => Ok(()),
                    Reply::V1(ReplyV1::Refused(reason)) => Err(reason),
                    Reply::V1(ReplyV1::Hello(_) | ReplyV1::Joined(_)) => {
                        return Err(MeetError::Mismatch);
                    }
                };
            // The caller may have given up. Hellos also carry the outcome.
            let _ = answer.send(answered);
        }
    }
}

/// Serves a peer until it disconnects. Calls `identified` once the peer has proven the token.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    mut secured: AuthenticatedStream,
    identified: impl FnOnce(),
) {
    let (key, remote) = (secured.fingerprint, secured.remote);
    let trust = match prove(shared, &mut secured, Side::Server).await {
        Ok(trust) => trust,
        Err(error) => return tracing::debug!(%remote, %error, "peer authentication failed"),
    };
    identified();
    if let Err(error) = answer(shared, &mut secured, trust).await {
        tracing::debug!(%remote, %key, %error, "inbound discovery session ended");
    }
}

async fn answer(
    shared: &Arc<Shared>,
    secured: &mut AuthenticatedStream,
    trust: TrustLevel,
) -> Result<(), MeetError> {
    let (time_limit, key) = (shared.pace.peer_timeout, secured.fingerprint);
    let from = (key, secured.remote.ip());
    loop {
        // The peer sends a hello every second.
        let Request::V1(request) =
            frame::receive(&mut secured.stream, FRAME_BYTES, time_limit.saturating_mul(2)).await?;
        let reply = match request {
            RequestV1::Hello(hello) => {
                let ports = hello.addresses.iter().map(SocketAddr::port).take(1);
                let seen: Vec<_> =
                    ports.map(|port| SocketAddr::new(secured.remote.ip(), port)).collect();
                shared.learn(&seen, Some(key));
                record_hello(shared, (key, trust), *hello, false)?;
                ReplyV1::Hello(Box::new(shared.hello()))
            }
            _ if trust == TrustLevel::Key => {
                ReplyV1::Refused("cluster.token does not match the cluster's token".to_owned())
            }
            RequestV1::Join(machine) => {
                admit(shared, from, machine, founding(shared, key, None)).await?
            }
            RequestV1::JoinToVote(machine, voucher) => {
                admit(shared, from, machine, founding(shared, key, Some(voucher))).await?
            }
            RequestV1::JoinByToken(machine, signed) => {
                let ticket = signed.ticket(key).ok_or("the cluster.joinToken signature is invalid");
                admit(shared, from, machine, ticket).await?
            }
            RequestV1::Narrow(_) | RequestV1::Propose(_) if trust != TrustLevel::Full => {
                ReplyV1::Refused(format!("the requester {UNVOUCHED}"))
            }
            RequestV1::Narrow(only) => match shared.services.narrow(only).await {
                Ok(()) => ReplyV1::Accepted,
                Err(reason) => ReplyV1::Refused(reason),
            },
            RequestV1::Propose(set) => match shared.services.propose(key, set).await {
                Ok(()) => ReplyV1::Accepted,
                Err(reason) => ReplyV1::Refused(reason),
            },
        };
        frame::send(&mut secured.stream, &Reply::V1(reply), time_limit).await?;
    }
}

/// Records the peer's status message (hello). A peer without the voter token is treated as join-only, regardless of its config.
fn record_hello(
    shared: &Shared,
    (key, trust): (Fingerprint, TrustLevel),
    mut frame: HelloFrame,
    asked: bool,
) -> Result<(), MeetError> {
    let hello = &mut frame.hello;
    if trust != TrustLevel::Full && hello.standing.cluster().is_none() {
        if hello.expect > 0 {
            let name = printable(&hello.machine.name);
            shared.warnings.record_once(format!("{name} (key {key}): {UNVOUCHED}"));
        }
        (hello.expect, hello.choice) = (0, None);
        hello.standing = BootstrapState::Blank { accepted: None };
    }
    shared.hear(key, frame, asked).ok_or(MeetError::AnotherKey)
}

/// Builds this machine's join request.
fn join_request(shared: &Shared, machine: MachineIdentity) -> RequestV1 {
    match (&shared.join_token, &shared.voter_token) {
        (Some(token), _) => RequestV1::JoinByToken(machine, token.sign(shared.me)),
        (None, Some(token)) => RequestV1::JoinToVote(machine, token.voucher(shared.me)),
        (None, None) => RequestV1::Join(machine),
    }
}

/// Returns the join credential of the machine `key`, which has proven the cluster token.
fn founding(
    shared: &Shared,
    key: Fingerprint,
    voucher: Option<[u8; 32]>,
) -> Result<JoinCredential, &'static str> {
    let may_vote = match (&shared.voter_token, voucher) {
        (None, _) if shared.hello().hello.expect > 0 => true,
        // A promoted worker has no voter token, but the cluster may still use one.
        (None, Some(_)) => return Err("the contacted voter has no cluster.voterToken"),
        (_, None) => false,
        (Some(token), Some(voucher)) if token.vouches(key, &voucher) => true,
        (Some(_), Some(_)) => {
            return Err("cluster.voterToken does not match the cluster's voter token");
        }
    };
    Ok(JoinCredential::Founding { may_vote })
}

/// Handles a join request from the machine authenticated as `key` at `address`.
async fn admit(
    shared: &Shared,
    (key, address): (Fingerprint, IpAddr),
    machine: MachineIdentity,
    ticket: Result<JoinCredential, &str>,
) -> Result<ReplyV1, MeetError> {
    if machine.fingerprint() != key {
        return Err(MeetError::AnotherKey);
    }
    let name = printable(&machine.name);
    let joined = match ticket {
        Ok(ticket) => {
            let (services, applicant) =
                (Arc::clone(&shared.services), JoiningMachine { machine, address, ticket });
            podium_tasks::ThreadPool::General
                .run(async move { services.join(applicant).await })
                .await
        }
        Err(reason) => Err(reason.to_owned()),
    };
    Ok(match joined {
        Ok(joined) => ReplyV1::Joined(Box::new(joined)),
        Err(reason) => {
            let said = reason.chars().filter(|letter| !letter.is_control());
            let said: String = said.take(REASON_CHARS_MAX).collect();
            shared.warnings.record(format!("{address} ({name}) cannot join: {said}"));
            ReplyV1::Refused(reason)
        }
    })
}

#[cfg(test)]
mod tests;
