//! `podium-meet/1`: what machines with the same token say to each other.
//!
//! Every machine keeps one session to each other that it knows an address of: it asks, the other answers (but see [`crate::large_cluster`]). So a machine is
//! heard only by who can reach it, and a pair that hears each other can speak both ways.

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

/// A hello of seven machines that tells the addresses of [`GOSSIP_MAX`] more has some 10 kB.
pub(crate) const FRAME_BYTES: usize = 64 * 1024;
/// Of so many other machines the addresses are told.
pub(crate) const GOSSIP_MAX: usize = 64;
/// A machine that knows another token is asked again after so long: somebody has to give it another config.
const WRONG_TOKEN_WAIT: Duration = Duration::from_secs(30);
/// An address that is this machine's own may be another's some day.
const MYSELF_WAIT: Duration = Duration::from_secs(60);
/// Of a refusal that is logged; it may repeat what the applicant calls itself.
const REASON_LETTERS_MAX: usize = 300;
const UNVOUCHED: &str =
    "does not prove this machine's cluster.voterToken: it has another, none, or an older version";

/// A hello with what only transport cares for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HelloFrame {
    pub(crate) hello: Hello,
    /// Random, per run of the program.
    pub(crate) epoch: u64,
    /// Counts the hellos of the run.
    pub(crate) count: u64,
    /// Where the machine is to be found.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Where it found others.
    pub(crate) known: Vec<(Fingerprint, Vec<SocketAddr>)>,
}

/// What is asked. A further version is a further variant.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    V1(RequestV1),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RequestV1 {
    Hello(Box<HelloFrame>),
    Propose(MemberSet),
    Join(MachineIdentity),
    /// An operator's, see `operator`.
    Narrow(BTreeSet<Fingerprint>),
    /// A [`RequestV1::Join`] of a machine that has the voters' token, with its voucher.
    JoinToVote(MachineIdentity, [u8; 32]),
    /// A [`RequestV1::Join`] of a machine that has a join token.
    JoinByToken(MachineIdentity, TokenSignature),
}

/// What is answered.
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

/// A wish of this machine about another, for the session to it.
pub(crate) enum Command {
    Propose(MemberSet, oneshot::Sender<Result<(), String>>),
    Join(MachineIdentity, oneshot::Sender<Result<JoinResponse, String>>),
}

/// How a session ended.
#[derive(Debug, thiserror::Error)]
enum MeetError {
    #[error("it does not answer: {0}")]
    Unreachable(std::io::Error),
    #[error("it does not answer")]
    Silent,
    #[error(transparent)]
    Proof(#[from] ProofError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("it speaks for another key")]
    AnotherKey,
    #[error("it answers something else")]
    Mismatch,
    #[error("the cluster is too large for all to meet")]
    Crowded,
}

/// What the other end of a session has proven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TrustLevel {
    /// That it is a machine of the cluster, and not the token.
    Key,
    /// The token, and not that of the voters.
    Token,
    /// All tokens that this machine has.
    Whole,
}

/// What came of an address.
enum HandshakeOutcome {
    /// There was a session.
    Session,
    /// It is this machine.
    Myself,
    /// There is a session with its machine already.
    Already,
}

/// Tries an address, and keeps the session with the machine there until it breaks.
pub(crate) async fn dial(shared: Arc<Shared>, address: SocketAddr) {
    let (worked, wait) = match session(&shared, address).await {
        Ok(HandshakeOutcome::Session | HandshakeOutcome::Already) => (true, Duration::ZERO),
        Ok(HandshakeOutcome::Myself) => (true, MYSELF_WAIT),
        Err(error) => {
            tracing::debug!(%address, %error, "no session");
            let wrong = matches!(error, MeetError::Proof(ProofError::AnotherToken { .. }));
            (false, if wrong { WRONG_TOKEN_WAIT } else { Duration::ZERO })
        }
    };
    shared.book().done(address, worked, wait, shared.now());
    shared.book_news.notify_one();
}

async fn session(shared: &Arc<Shared>, address: SocketAddr) -> Result<HandshakeOutcome, MeetError> {
    let connected = timeout(shared.pace.connect, shared.tls.connect(address, Protocol::Meet)).await;
    let mut secured = connected.map_err(|_| MeetError::Silent)?.map_err(MeetError::Unreachable)?;
    let key = secured.fingerprint;
    shared.book().found(address, key, shared.now());
    if key == shared.me {
        return Ok(HandshakeOutcome::Myself);
    }
    let trust = prove(shared, &mut secured, Side::Client).await?;
    let (commands, wishes) = mpsc::channel(4);
    if !shared.sessions.begin(key, commands) {
        return Ok(HandshakeOutcome::Already);
    }
    tracing::debug!(%address, %key, "a session began");
    let ended = tokio::select! {
        ended = ask(shared, &mut secured, trust, wishes) => ended,
        () = shared.parted(&key) => Err(MeetError::Crowded),
    };
    shared.sessions.end(&key);
    match ended {
        Err(error) => {
            tracing::debug!(%address, %key, %error, "a session ended");
            Ok(HandshakeOutcome::Session)
        }
        Ok(never) => match never {},
    }
}

/// Proves the token both ways; a wrong one is named, unless a machine of the cluster has it.
async fn prove(
    shared: &Shared,
    secured: &mut AuthenticatedStream,
    side: Side,
) -> Result<TrustLevel, ProofError> {
    let tokens = (&shared.tokens, shared.voter_token.as_ref());
    match exchange(secured, side, tokens, (shared.me, &shared.name), &shared.pace).await {
        Ok(proven) if proven.is_vouched => Ok(TrustLevel::Whole),
        Ok(_) => Ok(TrustLevel::Token),
        Err(ProofError::AnotherToken { .. }) if shared.services.knows(&secured.key) => {
            Ok(TrustLevel::Key)
        }
        Err(error) => {
            if let ProofError::AnotherToken { name } = &error {
                let (ip, key) = (secured.remote.ip(), secured.fingerprint);
                shared.complaints.note(format!("{ip} ({name}, key {key}): proves another token"));
            }
            Err(error)
        }
    }
}

async fn ask(
    shared: &Arc<Shared>,
    secured: &mut AuthenticatedStream,
    trust: TrustLevel,
    mut wishes: mpsc::Receiver<Command>,
) -> Result<std::convert::Infallible, MeetError> {
    let patience = shared.pace.patience;
    let mut said = shared.said.subscribe();
    loop {
        said.mark_unchanged();
        let request = Request::V1(RequestV1::Hello(Box::new(shared.hello())));
        frame::say(&mut secured.stream, &request, patience).await?;
        match frame::hear(&mut secured.stream, FRAME_BYTES, patience).await? {
            Reply::V1(ReplyV1::Hello(hello)) => {
                hear(shared, (secured.fingerprint, trust), *hello, true)?;
            }
            Reply::V1(_) => return Err(MeetError::Mismatch),
        }
        let wish = tokio::select! {
            wish = wishes.recv() => wish,
            _ = said.changed() => None,
            () = sleep(shared.pace.hello) => None,
        };
        if let Some(Command::Join(machine, answer)) = wish {
            // Or a worker's config would do to make a cluster that those meant to vote take for theirs.
            if trust != TrustLevel::Whole {
                let _ = answer.send(Err(format!("the machine that was asked {UNVOUCHED}")));
                continue;
            }
            let request = Request::V1(application(shared, machine));
            frame::say(&mut secured.stream, &request, patience).await?;
            // A place takes some writes of the cluster.
            let limit = patience.saturating_mul(4);
            let answered = match frame::hear(&mut secured.stream, FRAME_BYTES, limit).await? {
                Reply::V1(ReplyV1::Joined(joined)) => Ok(*joined),
                Reply::V1(ReplyV1::Refused(reason)) => Err(reason),
                Reply::V1(ReplyV1::Accepted | ReplyV1::Hello(_)) => {
                    return Err(MeetError::Mismatch);
                }
            };
            // Nobody waits for it any more: it may be asked for again.
            let _ = answer.send(answered);
        } else if let Some(Command::Propose(set, answer)) = wish {
            let request = Request::V1(RequestV1::Propose(set));
            frame::say(&mut secured.stream, &request, patience).await?;
            let answered = match frame::hear(&mut secured.stream, FRAME_BYTES, patience).await? {
                Reply::V1(ReplyV1::Accepted) => Ok(()),
                Reply::V1(ReplyV1::Refused(reason)) => Err(reason),
                Reply::V1(ReplyV1::Hello(_) | ReplyV1::Joined(_)) => {
                    return Err(MeetError::Mismatch);
                }
            };
            // Nobody waits for it any more: the hellos will tell as well.
            let _ = answer.send(answered);
        }
    }
}

/// Answers a machine; returns when it has gone. `identified` is called when it has proven the token.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    mut secured: AuthenticatedStream,
    identified: impl FnOnce(),
) {
    let (key, remote) = (secured.fingerprint, secured.remote);
    let trust = match prove(shared, &mut secured, Side::Server).await {
        Ok(trust) => trust,
        Err(error) => return tracing::debug!(%remote, %error, "a stranger was not met"),
    };
    identified();
    if let Err(error) = answer(shared, &mut secured, trust).await {
        tracing::debug!(%remote, %key, %error, "a session from elsewhere ended");
    }
}

async fn answer(
    shared: &Arc<Shared>,
    secured: &mut AuthenticatedStream,
    trust: TrustLevel,
) -> Result<(), MeetError> {
    let (patience, key) = (shared.pace.patience, secured.fingerprint);
    let from = (key, secured.remote.ip());
    loop {
        // The other end says hello every second.
        let Request::V1(request) =
            frame::hear(&mut secured.stream, FRAME_BYTES, patience.saturating_mul(2)).await?;
        let reply = match request {
            RequestV1::Hello(hello) => {
                let ports = hello.addresses.iter().map(SocketAddr::port).take(1);
                let seen: Vec<_> =
                    ports.map(|port| SocketAddr::new(secured.remote.ip(), port)).collect();
                shared.learn(&seen, Some(key));
                hear(shared, (key, trust), *hello, false)?;
                ReplyV1::Hello(Box::new(shared.hello()))
            }
            _ if trust == TrustLevel::Key => {
                ReplyV1::Refused("cluster.token is not this cluster's".to_owned())
            }
            RequestV1::Join(machine) => {
                admit(shared, from, machine, founding(shared, key, None)).await?
            }
            RequestV1::JoinToVote(machine, voucher) => {
                admit(shared, from, machine, founding(shared, key, Some(voucher))).await?
            }
            RequestV1::JoinByToken(machine, signed) => {
                let ticket = signed.ticket(key).ok_or("cluster.joinToken is not proven");
                admit(shared, from, machine, ticket).await?
            }
            RequestV1::Narrow(_) | RequestV1::Propose(_) if trust != TrustLevel::Whole => {
                ReplyV1::Refused(format!("who asks {UNVOUCHED}"))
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
        frame::say(&mut secured.stream, &Reply::V1(reply), patience).await?;
    }
}

/// Takes the other end's hello. Who lacks the voters' token is heard as one that only joins, whatever its config expects.
fn hear(
    shared: &Shared,
    (key, trust): (Fingerprint, TrustLevel),
    mut frame: HelloFrame,
    asked: bool,
) -> Result<(), MeetError> {
    let hello = &mut frame.hello;
    if trust != TrustLevel::Whole && hello.standing.cluster().is_none() {
        if hello.expect > 0 {
            let name = printable(&hello.machine.name);
            shared.complaints.note_once(format!("{name} (key {key}): {UNVOUCHED}"));
        }
        (hello.expect, hello.choice) = (0, None);
        hello.standing = BootstrapState::Blank { accepted: None };
    }
    shared.hear(key, frame, asked).ok_or(MeetError::AnotherKey)
}

/// What this machine asks for a place with.
fn application(shared: &Shared, machine: MachineIdentity) -> RequestV1 {
    match (&shared.join_token, &shared.voter_token) {
        (Some(token), _) => RequestV1::JoinByToken(machine, token.sign(shared.me)),
        (None, Some(token)) => RequestV1::JoinToVote(machine, token.voucher(shared.me)),
        (None, None) => RequestV1::Join(machine),
    }
}

/// The ticket of the machine of `key`, which has proven the config's token.
fn founding(
    shared: &Shared,
    key: Fingerprint,
    voucher: Option<[u8; 32]>,
) -> Result<JoinCredential, &'static str> {
    let may_vote = match (&shared.voter_token, voucher) {
        (None, _) if shared.hello().hello.expect > 0 => true,
        // A worker that was promoted: that it has no token does not say that the cluster has none.
        (None, Some(_)) => return Err("the voter that was asked has no cluster.voterToken"),
        (_, None) => false,
        (Some(token), Some(voucher)) if token.vouches(key, &voucher) => true,
        (Some(_), Some(_)) => return Err("cluster.voterToken is not this cluster's"),
    };
    Ok(JoinCredential::Founding { may_vote })
}

/// Asks for a place for the machine that has proven `key`, and speaks from `address`.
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
        Ok(ticket) => shared.services.join(JoiningMachine { machine, address, ticket }).await,
        Err(reason) => Err(reason.to_owned()),
    };
    Ok(match joined {
        Ok(joined) => ReplyV1::Joined(Box::new(joined)),
        Err(reason) => {
            let said = reason.chars().filter(|letter| !letter.is_control());
            let said: String = said.take(REASON_LETTERS_MAX).collect();
            shared.complaints.note(format!("{address} ({name}) gets no place: {said}"));
            ReplyV1::Refused(reason)
        }
    })
}

#[cfg(test)]
mod tests;
