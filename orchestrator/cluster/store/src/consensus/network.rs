//! openraft network implementation on top of a [`Transport`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either, ready, select};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt as _};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, OptionalSend, RaftNetworkFactory, RaftNetworkV2};

use super::append_pipeline::{self, Verdict};
use super::pre_votes::PreVotes;
use super::{Term, TypeConfig, Vote, ballot, payload_to_v2, position};
use crate::config::Timings;
use crate::epoch_fence::EpochFence;
use crate::format::{v1, v2};
use crate::member::{Member, MemberId};
use crate::snapshot::{Snapshot, Snapshots};
use crate::transport::{Message, MessageKind, Transport, TransportError};

/// Chunk size for snapshot transfers.
const PART_BYTES: usize = 256 * 1024;
/// The timeout for a snapshot's last chunk grows by one chunk timeout per this many bytes, because a receiver of
/// release 0.2.0 reads the whole snapshot twice before it replies.
const INSTALL_BYTES: u64 = 16 * 1024 * 1024;
/// Timeouts grow with the size of a message, so that a link of this speed still makes progress.
const BYTES_PER_MILLISECOND_MIN: u64 = 256;

type AppendResponse<R> = Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>>;
type RaftSnapshot = openraft::Snapshot<Term, super::RaftMembership, Snapshot>;

/// Creates connections to members.
pub(crate) struct Network {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) timings: Timings,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) fence: Arc<EpochFence>,
    pub(crate) pre_votes: Arc<PreVotes>,
}

/// A connection to one member.
pub(crate) struct Connection {
    to: MemberId,
    transport: Arc<dyn Transport>,
    timings: Timings,
    snapshots: Arc<Snapshots>,
    fence: Arc<EpochFence>,
    pre_votes: Arc<PreVotes>,
}

impl<R: AsyncRuntime> RaftNetworkFactory<TypeConfig<R>> for Network {
    type Network = Connection;

    async fn new_client(&mut self, to: MemberId, _member: &Member) -> Connection {
        Connection {
            to,
            transport: self.transport.clone(),
            timings: self.timings,
            snapshots: self.snapshots.clone(),
            fence: self.fence.clone(),
            pre_votes: self.pre_votes.clone(),
        }
    }
}

/// Sends a message and waits for the reply, with a timeout.
pub(crate) async fn call<R: AsyncRuntime>(
    transport: &dyn Transport,
    to: MemberId,
    message: Message,
    time_limit: Duration,
) -> Result<v1::Reply, CallError> {
    let sending = Duration::from_millis(message.bytes.len() as u64 / BYTES_PER_MILLISECOND_MIN);
    let reply = R::timeout(time_limit.saturating_add(sending), transport.call(to, message))
        .await
        .map_err(|_| CallError::Timeout { to })??;
    match reply.decode::<v1::Reply>() {
        Ok(v1::Reply::Failed(reason)) => Err(CallError::Failed { to, reason }),
        Ok(reply) => Ok(reply),
        Err(error) => Err(CallError::Failed { to, reason: error.to_string() }),
    }
}

/// An RPC error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("request to member {to} timed out")]
    Timeout { to: MemberId },
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("request to member {to} failed: {reason}")]
    Failed { to: MemberId, reason: String },
    #[error("unexpected response from member {to}")]
    Mismatch { to: MemberId },
    #[error("the cluster continues without this member")]
    Superseded,
}

/// Converts the error for openraft, which retries a broken connection at once but waits if the member is unreachable.
fn rpc_error<R: AsyncRuntime>(error: &CallError) -> RPCError<TypeConfig<R>> {
    match error {
        CallError::Transport(TransportError::Broken { .. }) | CallError::Mismatch { .. } => {
            RPCError::Network(NetworkError::new(error))
        }
        CallError::Timeout { .. }
        | CallError::Failed { .. }
        | CallError::Superseded
        | CallError::Transport(_) => RPCError::Unreachable(Unreachable::new(error)),
    }
}

impl Connection {
    async fn call<R: AsyncRuntime, T: crate::format::StableFormat>(
        &self,
        kind: MessageKind,
        request: &T,
        time_limit: Duration,
    ) -> Result<v1::Reply, CallError> {
        self.exchange::<R>(Message::encode(kind, request), time_limit).await
    }

    /// Sends a message, unless a quorum recovery has excluded this member. A reply from a member that took part in a
    /// later recovery never reaches Raft.
    async fn exchange<R: AsyncRuntime>(
        &self,
        message: Message,
        time_limit: Duration,
    ) -> Result<v1::Reply, CallError> {
        self.fence.check()?;
        let reply = call::<R>(&*self.transport, self.to, message, time_limit).await?;
        self.fence.check_reply(self.to, &reply)?;
        Ok(reply)
    }

    /// Sends a heartbeat, and a copy after each heartbeat interval until one is answered. openraft has one heartbeat in
    /// flight, so waiting for a distant member must not make a lost message stop the heartbeats.
    async fn send_heartbeat<R: AsyncRuntime>(
        &self,
        message: Message,
        time_limit: Duration,
    ) -> Result<v1::Reply, CallError> {
        let mut copies = FuturesUnordered::new();
        loop {
            copies.push(self.exchange::<R>(message.clone(), time_limit));
            if let Ok(Some(reply)) = R::timeout(self.timings.heartbeat, copies.next()).await {
                return reply;
            }
        }
    }

    /// Encodes an AppendEntries request, and returns its size with a future that sends it. The future yields a
    /// `Verdict` for the pipeline and the response for openraft, whose outer error is a failed call and whose inner
    /// error is the follower's rejection.
    fn prepare_append<R: AsyncRuntime>(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig<R>>,
        option: &RPCOption,
    ) -> append_pipeline::Request<'_, AppendResponse<R>> {
        let entries = rpc
            .entries
            .iter()
            .map(|entry| (position(&entry.log_id).into(), payload_to_v2(&entry.payload)))
            .collect::<Vec<_>>();
        // openraft suggests one heartbeat interval, which a distant member or a slow disk would always exceed.
        let time_limit = option.hard_ttl().max(self.timings.election_max.saturating_mul(2));
        let message = Message::append(v2::AppendRequest {
            vote: ballot(&rpc.vote),
            previous: rpc.prev_log_id.as_ref().map(|id| position(id).into()),
            entries,
            commit: rpc.leader_commit.as_ref().map(|id| position(id).into()),
        });
        let bytes = message.bytes.len();
        let previous = rpc.prev_log_id;
        let last_entry = rpc.entries.last().map(|entry| entry.log_id);
        let exchange = async move {
            let reply = match last_entry {
                None => self.send_heartbeat::<R>(message, time_limit).await,
                Some(_) => self.exchange::<R>(message, time_limit).await,
            };
            match (reply, previous) {
                (Ok(v1::Reply::Appended), _) => {
                    (Verdict::Accepted, Ok(Ok(last_entry.or(previous))))
                }
                (Ok(v1::Reply::AppendedUpTo(last)), _) => {
                    (Verdict::Other, Ok(Ok(last.map(|last| super::log_id(last.into())))))
                }
                (Ok(v1::Reply::Conflict), Some(log_id)) => {
                    (Verdict::Conflict, Ok(Err(AppendError::Conflict { log_id, hint: None })))
                }
                (Ok(v1::Reply::HigherVote(vote)), _) => {
                    (Verdict::Other, Ok(Err(AppendError::HigherVote(super::vote(vote)))))
                }
                (Ok(_), _) => (Verdict::Other, Err(rpc_error(&self.mismatch()))),
                (Err(error), _) => (Verdict::Other, Err(rpc_error(&error))),
            }
        };
        append_pipeline::Request { bytes, exchange: Box::pin(exchange) }
    }

    fn mismatch(&self) -> CallError {
        CallError::Mismatch { to: self.to }
    }

    async fn request_vote<R: AsyncRuntime>(
        &self,
        rpc: VoteRequest<TypeConfig<R>>,
        pre: bool,
        time_limit: Duration,
    ) -> Result<VoteResponse<TypeConfig<R>>, CallError> {
        let request = v1::VoteRequest {
            vote: ballot(&rpc.vote),
            last: rpc.last_log_id.as_ref().map(|id| position(id).into()),
            pre,
            transfer: rpc.leadership_transfer_from.is_some(),
        };
        match self.call::<R, _>(MessageKind::Vote, &request, time_limit).await? {
            v1::Reply::Vote { vote, granted, last } => {
                let last = last.map(|last| super::log_id(last.into()));
                Ok(VoteResponse::new(super::vote(vote), last, granted))
            }
            _ => Err(self.mismatch()),
        }
    }

    /// Sends a snapshot in chunks, each from the offset that the receiver asks for, until the receiver has installed it
    /// or reports a higher vote.
    async fn send_snapshot<R: AsyncRuntime>(
        &self,
        vote: Vote,
        snapshot: &Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig<R>>, CallError> {
        let mut offset = 0_u64;
        let mut replies_without_progress = 0_u32;
        loop {
            let bytes = self.read_part(snapshot, offset).await?;
            let is_last = offset.saturating_add(bytes.len() as u64) >= snapshot.bytes;
            // The last chunk gets extra time for the installation, in proportion to the size.
            let install_timeouts =
                if is_last { (snapshot.bytes / INSTALL_BYTES) as u32 } else { 0 };
            let part = v1::SnapshotPart {
                vote: ballot(&vote),
                applied: snapshot.applied.map(Into::into),
                membership_position: snapshot.membership_position.map(Into::into),
                membership: (&*snapshot.membership).into(),
                total: snapshot.bytes,
                offset,
                bytes,
            };
            let time_limit =
                self.timings.snapshot_part.saturating_mul(install_timeouts.saturating_add(1));
            match self.call::<R, _>(MessageKind::Snapshot, &part, time_limit).await? {
                v1::Reply::SnapshotInstalled(vote) | v1::Reply::HigherVote(vote) => {
                    return Ok(SnapshotResponse::new(super::vote(vote)));
                }
                v1::Reply::SnapshotNext(next) => {
                    // A receiver that has all bytes repeats this reply until it has installed them.
                    replies_without_progress = if next > offset || next == snapshot.bytes {
                        0
                    } else {
                        replies_without_progress.saturating_add(1)
                    };
                    offset = next;
                }
                v1::Reply::SnapshotCorrupt => {
                    // The local snapshot is corrupt. Rewrite it from the in-memory state before the next attempt.
                    self.snapshots.mark_corrupt();
                    let reason = "the snapshot arrived with a wrong checksum".into();
                    return Err(CallError::Failed { to: self.to, reason });
                }
                v1::Reply::DiskFull { .. } => {
                    let reason = "no disk space for a snapshot".into();
                    return Err(CallError::Failed { to: self.to, reason });
                }
                _ => return Err(self.mismatch()),
            }
            if replies_without_progress > 3 {
                return Err(self.mismatch());
            }
        }
    }

    async fn read_part(&self, snapshot: &Snapshot, offset: u64) -> Result<Bytes, CallError> {
        let read = snapshot.file.read(offset, PART_BYTES).await;
        read.map_err(|error| {
            self.snapshots.mark_corrupt();
            CallError::Failed {
                to: self.to,
                reason: format!("cannot read the local snapshot: {error}"),
            }
        })
    }
}

impl<R: AsyncRuntime> RaftNetworkV2<TypeConfig<R>> for Connection {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> AppendResponse<R> {
        self.prepare_append(&rpc, &option).exchange.await.1
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResponse<R>>, RPCError<TypeConfig<R>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    {
        let connection = &*self;
        let requests = input.map(move |rpc| connection.prepare_append(&rpc, &option));
        Box::pin(ready(Ok(append_pipeline::send::<R, _>(requests.boxed()))))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        self.request_vote(rpc, false, option.hard_ttl()).await.map_err(|error| rpc_error(&error))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let _in_flight = self.pre_votes.begin(self.to);
        self.request_vote(rpc, true, option.hard_ttl()).await.map_err(|error| rpc_error(&error))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<R>>, StreamingError<TypeConfig<R>>> {
        let send = pin!(self.send_snapshot::<R>(vote, &snapshot.snapshot));
        match select(send, pin!(cancel)).await {
            Either::Left((sent, _)) => sent.map_err(|error| {
                if !matches!(error, CallError::Transport(TransportError::Unreachable { .. })) {
                    tracing::warn!(%error, "a snapshot transfer was interrupted");
                }
                rpc_error(&error).into()
            }),
            Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let message = v1::TransferRequest {
            from: ballot(request.from_leader()),
            to: request.to_node_id().0,
            last: request.last_log_id().map(|id| position(id).into()),
        };
        let reply = self.call::<R, _>(MessageKind::Transfer, &message, option.hard_ttl()).await;
        match reply.map_err(|error| rpc_error(&error))? {
            v1::Reply::TransferAccepted => Ok(Ok(())),
            _ => Err(rpc_error(&self.mismatch())),
        }
    }
}
