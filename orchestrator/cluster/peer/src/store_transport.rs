//! Raft transport (`podium-store/1`): store messages between members, pipelined on one connection.
//!
//! The client's first frame holds the cluster ID. Each later frame holds a request number and a message, and the server
//! replies with the same number when ready. There are two connections per member, so that large messages do not delay
//! heartbeats.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::poll;
use podium_bootstrap::{ClusterId, Fingerprint};
use podium_std_ext::MutexExt as _;
use podium_store::{MemberId, Message, MessageKind, Transport, TransportError};
use tokio::io::{AsyncRead, AsyncWrite, split};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinSet, unconstrained};
use tokio::time::timeout;

use crate::frame::{self, FrameError};
use crate::peers::Shared;
use crate::reach::ReachError;
use crate::tls::{AuthenticatedStream, Protocol};

/// Maximum frame size: an append with the largest transaction (8 MiB), plus headroom.
const FRAME_BYTES: usize = 12 * 1024 * 1024;
/// Maximum frame size from a machine that is not a Raft member, enough for a vote request or a leader heartbeat.
const NON_MEMBER_FRAME_BYTES: usize = 4 * 1024;
/// Memory budget for all incoming frames, even from members, in units of [`BUDGET_UNIT_BYTES`].
pub(crate) const BUDGET_UNITS: usize = 4 * FRAME_BYTES / BUDGET_UNIT_BYTES;
const BUDGET_UNIT_BYTES: usize = 1024;
/// Capacity of the outbound request queue.
const QUEUE: usize = 256;
/// Maximum number of requests served concurrently per connection.
const SERVED_MAX: usize = 64;
/// Maximum size of one write batch, which bounds how long a heartbeat waits behind it.
const BATCH_BYTES: usize = 64 * 1024;
/// The connection for large messages counts as stalled after this many peer timeouts.
const BULK_TIMEOUTS: u32 = 4;

/// Selects one of the two connections to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrafficClass {
    Usual,
    Bulk,
}

impl TrafficClass {
    fn classify(message: &Message) -> Self {
        match message.kind {
            _ if message.bytes.len() > BATCH_BYTES => Self::Bulk,
            MessageKind::Snapshot => Self::Bulk,
            MessageKind::Append
            | MessageKind::Vote
            | MessageKind::ReadIndex
            | MessageKind::Forward
            | MessageKind::Transfer
            | MessageKind::Reply => Self::Usual,
        }
    }
}

type ReplySender = oneshot::Sender<Result<Message, TransportError>>;

pub(crate) struct Call {
    message: Message,
    reply: ReplySender,
}

/// The store's transport to other members.
#[derive(Debug)]
pub(crate) struct PeerTransport(pub(crate) Arc<Shared>);

impl Transport for PeerTransport {
    fn call(
        &self,
        to: MemberId,
        message: Message,
    ) -> BoxFuture<'static, Result<Message, TransportError>> {
        let queue = self.0.link(to, TrafficClass::classify(&message));
        Box::pin(async move {
            let (reply, response) = oneshot::channel();
            if queue.try_send(Call { message, reply }).is_err() {
                let reason = "the send queue is full".to_owned();
                return Err(TransportError::Unreachable { to, reason });
            }
            let reason = "the connection was closed".to_owned();
            response.await.unwrap_or(Err(TransportError::Broken { to, reason }))
        })
    }
}

/// Creates a connection's request queue and spawns its task.
pub(crate) fn start(shared: Arc<Shared>, to: MemberId) -> mpsc::Sender<Call> {
    let (queue, calls) = mpsc::channel(QUEUE);
    // The task exits when the last sender is dropped at transport shutdown.
    podium_tasks::ThreadPool::Raft.spawn(run(shared, to, calls));
    queue
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("the peer is not a member")]
    NotMember,
    #[error(transparent)]
    Unreachable(#[from] ReachError),
}

/// Reconnect backoff, with the last error.
struct BackOff {
    until: Instant,
    wait: Duration,
    reason: String,
}

/// Sends the queued calls to one member, connecting on demand. After a failed connection attempt, calls fail
/// immediately until the backoff ends or the addresses of the member change.
async fn run(shared: Arc<Shared>, to: MemberId, mut calls: mpsc::Receiver<Call>) {
    let mut back_off: Option<BackOff> = None;
    let mut addresses = Vec::new();
    while let Some(first) = calls.recv().await {
        if first.reply.is_closed() {
            continue;
        }
        let current = shared.addresses_of(to);
        let has_moved = current != addresses;
        addresses = current;
        if let Some(back_off) = &back_off
            && !has_moved
            && Instant::now() < back_off.until
        {
            let reason = back_off.reason.clone();
            let _ = first.reply.send(Err(TransportError::Unreachable { to, reason }));
            continue;
        }
        match connect(&shared, to, &addresses).await {
            Ok((secured, cluster)) => {
                back_off = None;
                let broken =
                    run_connection(&shared, to, secured, (cluster, first), &mut calls).await;
                tracing::debug!(%to, error = %broken, "Raft connection failed");
            }
            Err(error) => {
                let reason = error.to_string();
                let pace = &shared.pace;
                let wait = back_off
                    .map_or(pace.retry_min, |previous| previous.wait.saturating_mul(2))
                    .min(pace.hello);
                let refusal = TransportError::Unreachable { to, reason: reason.clone() };
                let until = Instant::now().checked_add(wait).unwrap_or_else(Instant::now);
                back_off = Some(BackOff { until, wait, reason });
                let _ = first.reply.send(Err(refusal));
            }
        }
    }
}

async fn connect(
    shared: &Shared,
    to: MemberId,
    addresses: &[SocketAddr],
) -> Result<(AuthenticatedStream, ClusterId), ConnectError> {
    let pinned = shared.pinned.borrow().clone();
    let (Some(cluster), Some(key)) = (pinned.cluster, pinned.keys.get(&to)) else {
        return Err(ConnectError::NotMember);
    };
    Ok((shared.reach(key, addresses, Protocol::Store).await?, cluster))
}

/// In-flight requests, by request number.
#[derive(Default)]
struct Pending {
    replies: BTreeMap<u64, (Instant, ReplySender)>,
    last_response: Option<Instant>,
}

impl Pending {
    /// Whether a request has been pending for longer than `time_limit`, and no response to any request arrived in that
    /// time.
    fn is_stalled(&self, time_limit: Duration) -> bool {
        let oldest = self.replies.values().next().map(|(sent_at, _)| *sent_at);
        oldest.is_some_and(|sent_at| {
            self.last_response.map_or(sent_at, |responded_at| responded_at.max(sent_at)).elapsed()
                > time_limit
        })
    }
}

/// Forwards calls until the connection breaks, then fails those still pending.
async fn run_connection(
    shared: &Shared,
    to: MemberId,
    secured: AuthenticatedStream,
    (cluster, first): (ClusterId, Call),
    calls: &mut mpsc::Receiver<Call>,
) -> FrameError {
    let time_limit = match TrafficClass::classify(&first.message) {
        TrafficClass::Usual => shared.pace.peer_timeout,
        TrafficClass::Bulk => shared.pace.peer_timeout.saturating_mul(BULK_TIMEOUTS),
    };
    let (mut incoming, mut outgoing) = split(secured.stream);
    let pending = Mutex::new(Pending::default());
    if let Err(error) = frame::send(&mut outgoing, &cluster, time_limit).await {
        let reason = error.to_string();
        let _ = first.reply.send(Err(TransportError::Broken { to, reason }));
        return error;
    }
    let error = tokio::select! {
        error = write_calls(&mut outgoing, &pending, first, calls, time_limit) => error,
        error = read_replies(&mut incoming, &pending) => error,
        error = watch_stall(&pending, time_limit) => error,
    };
    let reason = error.to_string();
    for (_, reply) in std::mem::take(&mut lock(&pending).replies).into_values() {
        let _ = reply.send(Err(TransportError::Broken { to, reason: reason.clone() }));
    }
    error
}

fn lock(pending: &Mutex<Pending>) -> std::sync::MutexGuard<'_, Pending> {
    pending.lock_unpoisoned()
}

/// Writes `first` and then the queued calls, in batches, until the connection or the queue is closed. Each call gets a
/// number, under which `pending` keeps its reply channel.
async fn write_calls(
    outgoing: &mut (impl AsyncWrite + Unpin),
    pending: &Mutex<Pending>,
    first: Call,
    calls: &mut mpsc::Receiver<Call>,
    time_limit: Duration,
) -> FrameError {
    let mut number = 0_u64;
    let mut next = Some(first);
    let mut batch = Vec::new();
    loop {
        if next.is_none() {
            next = calls.recv().await;
        }
        if next.is_none() {
            return FrameError::Closed;
        }
        while let Some(Call { message, reply }) = next.take() {
            // The caller may have cancelled while the request was queued.
            if !reply.is_closed() {
                frame::append_numbered(&mut batch, number, &message.bytes);
                lock(pending).replies.insert(number, (Instant::now(), reply));
                number = number.wrapping_add(1);
            }
            if batch.len() < BATCH_BYTES {
                next = calls.try_recv().ok();
            }
        }
        if let Err(error) = frame::write(outgoing, &batch, time_limit).await {
            return error;
        }
        batch.clear();
        batch.shrink_to(BATCH_BYTES);
    }
}

async fn read_replies(
    incoming: &mut (impl AsyncRead + Unpin),
    pending: &Mutex<Pending>,
) -> FrameError {
    loop {
        let bytes = match frame::read(incoming, FRAME_BYTES).await {
            Ok(bytes) => bytes,
            Err(error) => return error,
        };
        let Some((number, message)) = split_numbered(bytes) else {
            return FrameError::Malformed(postcard::Error::DeserializeBadEncoding);
        };
        let mut pending = lock(pending);
        pending.last_response = Some(Instant::now());
        if let Some((_, reply)) = pending.replies.remove(&number) {
            let _ = reply.send(Ok(message));
        }
    }
}

async fn watch_stall(pending: &Mutex<Pending>, time_limit: Duration) -> FrameError {
    loop {
        tokio::time::sleep(time_limit.checked_div(4).unwrap_or_default()).await;
        if lock(pending).is_stalled(time_limit) {
            return FrameError::Slow(time_limit);
        }
    }
}

fn split_numbered(bytes: Vec<u8>) -> Option<(u64, Message)> {
    let mut bytes = Bytes::from(bytes);
    let number = u64::from_le_bytes(*bytes.first_chunk::<8>()?);
    Some((number, Message::from_bytes(bytes.split_off(8))?))
}

/// Serves a member until it disconnects. `identified` is called once the key is known to belong to a member or another
/// machine of the cluster. A non-member that acts as a member may have missed a quorum recovery, and is informed of it.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    mut secured: AuthenticatedStream,
    identified: impl FnOnce(),
) {
    let remote = secured.remote;
    let key = secured.fingerprint;
    let member = shared.pinned.borrow().member_of(&secured.key);
    if member.is_none() && !shared.services.knows(&secured.key) {
        return shared.warnings.record(format!("{} (key {key}): is not a member", remote.ip()));
    }
    let peer_cluster =
        frame::receive::<ClusterId>(&mut secured.stream, 64, shared.pace.connect).await.ok();
    let own_cluster = shared.pinned.borrow().cluster;
    if peer_cluster.is_none() || peer_cluster != own_cluster {
        let text = format!("{} (key {key}): is a member of another cluster", remote.ip());
        return shared.warnings.record(text);
    }
    identified();
    let error = match member {
        Some(member) => serve_member(shared, member, secured).await,
        None => reject_non_member(shared, secured).await,
    };
    tracing::debug!(%remote, %key, %error, "Raft connection closed");
}

/// Rejects each of a machine's Raft messages until it becomes a member, then closes the connection so that it
/// reconnects.
async fn reject_non_member(shared: &Shared, mut secured: AuthenticatedStream) -> FrameError {
    while shared.pinned.borrow().member_of(&secured.key).is_none() {
        let bytes = match frame::read(&mut secured.stream, NON_MEMBER_FRAME_BYTES).await {
            Ok(bytes) => bytes,
            Err(error) => return error,
        };
        let Some((number, message)) = split_numbered(bytes) else {
            return FrameError::Malformed(postcard::Error::DeserializeBadEncoding);
        };
        let mut reply = Vec::new();
        let message = shared.services.reject_non_member(message);
        frame::append_numbered(&mut reply, number, &message.bytes);
        if let Err(error) =
            frame::write(&mut secured.stream, &reply, shared.pace.peer_timeout).await
        {
            return error;
        }
    }
    FrameError::Closed
}

/// Handles a member's Raft requests concurrently, up to `SERVED_MAX` at a time, until the connection fails or the
/// member is removed. Each reply carries the number of its request.
async fn serve_member(
    shared: &Arc<Shared>,
    member: MemberId,
    secured: AuthenticatedStream,
) -> FrameError {
    let key = secured.key;
    let (mut incoming, mut outgoing) = split(secured.stream);
    let (replies, mut reply_queue) = mpsc::channel::<(u64, Message)>(SERVED_MAX);
    let permits = Arc::new(Semaphore::new(SERVED_MAX));
    let mut tasks = JoinSet::new();
    let time_limit = shared.pace.peer_timeout;
    let write = async {
        let mut batch = Vec::new();
        while let Some((number, message)) = reply_queue.recv().await {
            frame::append_numbered(&mut batch, number, &message.bytes);
            while batch.len() < BATCH_BYTES
                && let Ok((number, message)) = reply_queue.try_recv()
            {
                frame::append_numbered(&mut batch, number, &message.bytes);
            }
            if let Err(error) = frame::write(&mut outgoing, &batch, time_limit).await {
                return error;
            }
            batch.clear();
            batch.shrink_to(BATCH_BYTES);
        }
        FrameError::Closed
    };
    let read = async {
        loop {
            let bytes = match read_within_budget(shared, &mut incoming).await {
                Ok(bytes) => bytes,
                Err(error) => return error,
            };
            let Some((number, message)) = split_numbered(bytes) else {
                return FrameError::Malformed(postcard::Error::DeserializeBadEncoding);
            };
            // Disconnect a removed member.
            if shared.pinned.borrow().member_of(&key) != Some(member) {
                return FrameError::Closed;
            }
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
                return FrameError::Closed;
            };
            while tasks.try_join_next().is_some() {}
            let shared = Arc::clone(shared);
            let replies = replies.clone();
            let is_append = message.kind == MessageKind::Append;
            let mut request = Box::pin(async move {
                if let Some(reply) = shared.services.store(member, message).await {
                    let _ = replies.send((number, reply)).await;
                }
                drop(permit);
            });
            // Tasks start in any order, and an append that overtakes another is sent again with all that follow it.
            // The first poll hands it to Raft, unless Tokio's cooperative scheduling interrupts it.
            if is_append && poll!(unconstrained(&mut request)).is_ready() {
                continue;
            }
            tasks.spawn(request);
        }
    };
    tokio::select! { error = write => error, error = read => error }
}

/// Reads a frame under the shared memory budget. Once started, the frame must arrive within a timeout.
async fn read_within_budget(
    shared: &Shared,
    incoming: &mut (impl AsyncRead + Unpin),
) -> Result<Vec<u8>, FrameError> {
    let length = frame::read_length(incoming, FRAME_BYTES).await?;
    let units = (length / BUDGET_UNIT_BYTES + 1) as u32;
    let time_limit = shared.pace.peer_timeout;
    let body = async {
        let _budget = shared.budget.acquire_many(units).await;
        frame::read_body(incoming, length).await
    };
    let limit = time_limit.saturating_mul(2);
    timeout(limit, body).await.map_err(|_| FrameError::Slow(limit))?
}

impl Shared {
    /// Returns a member's known addresses.
    fn addresses_of(&self, member: MemberId) -> Vec<SocketAddr> {
        let pinned = self.pinned.borrow();
        let key = pinned.keys.get(&member).map(|key| Fingerprint::from_public_key(key));
        drop(pinned);
        key.map(|key| self.peer_addresses(&key)).unwrap_or_default()
    }
}
