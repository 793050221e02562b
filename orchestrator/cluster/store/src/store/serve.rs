//! Raft RPC handlers for messages from other members.

use std::sync::Arc;

use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};

use super::Core;
use crate::consensus::{Entry, TypeConfig, ballot, log_id, payload_from_v2, position, vote};
use crate::epoch_fence::SenderEpoch;
use crate::error::StoreError;
use crate::format::{FormatError, v1};
use crate::member::MemberId;
use crate::state::{Command, Reply};
use crate::transport::{Message, MessageKind};

/// The reply of a damaged member to a request for its read index. Earlier releases take it as a refusal.
pub(super) const DAMAGED: v1::Reply = v1::Reply::SnapshotCorrupt;

pub(super) fn failed(reason: impl ToString) -> v1::Reply {
    v1::Reply::Failed(reason.to_string())
}

impl From<FormatError> for v1::Reply {
    fn from(error: FormatError) -> Self {
        failed(error)
    }
}

impl<R: AsyncRuntime> Core<R> {
    pub(super) async fn serve(self: &Arc<Self>, from: MemberId, message: Message) -> v1::Reply {
        // Lets tests emulate an older version that cannot decode the message.
        if message.level() > self.config.supports {
            return failed("this member does not support the message version");
        }
        let answer = match message.kind {
            MessageKind::Append => self.serve_append(from, &message).await,
            MessageKind::Vote => self.serve_vote(from, &message).await,
            MessageKind::Snapshot => self.serve_snapshot(from, &message).await,
            MessageKind::ReadIndex => self.serve_read_index(from).await,
            MessageKind::Forward => self.serve_forward(from, &message).await,
            MessageKind::Transfer => self.serve_transfer(from, &message).await,
            MessageKind::Reply => Err(failed("expected a request but received a reply")),
        };
        answer.unwrap_or_else(|refusal| refusal)
    }

    /// Returns this member's last durable vote.
    pub(super) fn ballot(&self) -> v1::Ballot {
        let vote = self.log.shared.memory().vote;
        let none = v1::Ballot { term: 0, voted_for: self.member().0, committed: false };
        vote.as_ref().map_or(none, ballot)
    }

    /// Rejects a sender from another recovery epoch. A sender that missed a quorum recovery is told the current term.
    fn check_epoch(&self, from: MemberId, vote: v1::Ballot) -> Result<(), v1::Reply> {
        match self.fence.classify(from, vote.term) {
            SenderEpoch::SameEpoch => Ok(()),
            SenderEpoch::Behind => Err(v1::Reply::HigherVote(self.ballot())),
            SenderEpoch::Ahead => Err(failed("the cluster was recovered without this member")),
        }
    }

    /// Voters that were rolled back can elect a second leader for a term. Raft cannot order the two, so this ends the
    /// term.
    fn check_sole_leader(&self, leader: v1::Ballot) -> Result<(), v1::Reply> {
        let own = self.ballot();
        if own.committed && own.term == leader.term && own.voted_for != leader.voted_for {
            return Err(v1::Reply::HigherVote(v1::Ballot {
                term: own.term.saturating_add(1),
                voted_for: 0,
                committed: false,
            }));
        }
        Ok(())
    }

    /// Rejects requests that affect a quorum until the startup probe has ruled out a missed recovery.
    fn check_probed(&self) -> Result<(), v1::Reply> {
        match self.fence.is_probing() {
            true => Err(failed("this member has not finished probing its peers after startup")),
            false => Ok(()),
        }
    }

    /// Rejects a sender that is not a member, because its state may be from before or after a different quorum
    /// recovery.
    fn check_member(&self, from: MemberId) -> Result<(), v1::Reply> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.membership_config.nodes().any(|(id, _)| *id == from) {
            true => Ok(()),
            false => Err(failed("the sender is not a member")),
        }
    }

    /// Handles Raft's AppendEntries, and acknowledges entries only once they are durable. Both `Ok` and `Err` are
    /// replies to send; `Err` is a rejection or failure.
    async fn serve_append(
        &self,
        from: MemberId,
        message: &Message,
    ) -> Result<v1::Reply, v1::Reply> {
        let request = message.decode_append()?;
        self.check_epoch(from, request.vote)?;
        self.check_probed()?;
        let entry = |(position, payload): (v1::Position, _)| Entry {
            log_id: log_id(position.into()),
            payload: payload_from_v2(payload),
        };
        let rpc = AppendEntriesRequest::<TypeConfig<R>> {
            vote: vote(request.vote),
            prev_log_id: request.previous.map(|previous| log_id(previous.into())),
            entries: request.entries.into_iter().map(entry).collect(),
            leader_commit: request.commit.map(|commit| log_id(commit.into())),
        };
        self.check_leader(from, request.vote.term, &rpc.entries).await.map_err(failed)?;
        self.check_sole_leader(request.vote)?;
        if self.leader() == Some(from) {
            self.record_leader_contact();
        }
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        let has_entries = !rpc.entries.is_empty();
        let accepted = match self.raft.append_entries(rpc).await.map_err(failed)? {
            Ok(accepted) => accepted,
            Err(AppendError::Conflict { .. }) => return Ok(v1::Reply::Conflict),
            Err(AppendError::HigherVote(higher)) => {
                return Ok(v1::Reply::HigherVote(ballot(&higher)));
            }
        };
        if has_entries {
            self.receiver.clear_progress();
        }
        if let Some(accepted) = accepted {
            self.log.reaches(accepted.index()).await.map_err(failed)?;
        }
        Ok(match accepted == last {
            true => v1::Reply::Appended,
            false => v1::Reply::AppendedUpTo(accepted.as_ref().map(|last| position(last).into())),
        })
    }

    /// Whether this member's own pre-vote takes precedence over a rival's.
    fn wins_tie(&self, rival: MemberId, request: &v1::VoteRequest) -> bool {
        let has_same_log = self.log.shared.memory().last() == request.last.map(Into::into);
        has_same_log && self.member() < rival && self.pre_votes.refuse(rival, request.vote.term)
    }

    /// Handles Raft's RequestVote or a pre-vote. Both `Ok` and `Err` are replies to send; `Err` is a rejection or
    /// failure.
    async fn serve_vote(&self, from: MemberId, message: &Message) -> Result<v1::Reply, v1::Reply> {
        let request: v1::VoteRequest = message.decode()?;
        // A candidate that has missed a quorum recovery, or whose disk was rolled back, must get no vote.
        self.check_epoch(from, request.vote)?;
        self.check_candidate(from).map_err(failed)?;
        let may_lack_entries = self.is_damaged() || self.fence.is_probing();
        // Of two members that campaign at once with the same log, one refuses the other, which avoids a split vote.
        if request.pre && (may_lack_entries || self.wins_tie(from, &request)) {
            // Report the log position in a pre-vote reply, even when this member may not vote.
            let last = self.log.shared.memory().last().map(Into::into);
            return Ok(v1::Reply::Vote { vote: self.ballot(), granted: false, last });
        }
        self.check_probed()?;
        if self.is_damaged() {
            return Err(failed("this member lost a part of its log and may not vote yet"));
        }
        // The message does not name the leader that authorized a transfer. It is the leader of the term before the
        // candidate's.
        let current = self.ballot();
        let is_authorized = request.transfer && current.term.saturating_add(1) == request.vote.term;
        let rpc = VoteRequest::<TypeConfig<R>> {
            vote: vote(request.vote),
            last_log_id: request.last.map(|last| log_id(last.into())),
            leadership_transfer_from: is_authorized.then(|| vote(current)),
        };
        let answer = match request.pre {
            true => self.raft.pre_vote(rpc).await,
            false => self.raft.vote(rpc).await,
        };
        let answer = answer.map_err(failed)?;
        Ok(v1::Reply::Vote {
            vote: ballot(&answer.vote),
            granted: answer.vote_granted,
            last: answer.last_log_id.as_ref().map(|last| position(last).into()),
        })
    }

    /// Returns the index that a member must apply for a linearizable read, or reports that this member is damaged or
    /// not the leader. Both `Ok` and `Err` are replies to send; `Err` is a rejection or failure.
    async fn serve_read_index(&self, from: MemberId) -> Result<v1::Reply, v1::Reply> {
        if self.is_damaged() {
            return Ok(DAMAGED);
        }
        self.check_member(from)?;
        match self.read_index_as_leader().await {
            Ok(index) => {
                let last = self.log.shared.memory().last().map(Into::into);
                Ok(v1::Reply::ReadIndex { index, last })
            }
            Err(StoreError::NotLeader { leader }) => {
                Ok(v1::Reply::NotLeader(leader.map(|leader| leader.0)))
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Proposes a command that another member has forwarded. Both `Ok` and `Err` are replies to send; `Err` is a
    /// rejection or failure.
    async fn serve_forward(
        &self,
        from: MemberId,
        message: &Message,
    ) -> Result<v1::Reply, v1::Reply> {
        self.check_member(from)?;
        let command = message.decode_forward()?;
        if let Command::Transact { transaction, .. } = &command {
            transaction.validate().map_err(failed)?;
        }
        Ok(match self.propose(command, None).await {
            Ok(Reply::Outcome(outcome)) => v1::Reply::Outcome((&outcome).into()),
            Ok(Reply::Expired) => v1::Reply::Expired,
            Ok(Reply::NotKnownBy(member)) => v1::Reply::NotKnownBy(member.0),
            Ok(Reply::Done) => v1::Reply::Done,
            Err(StoreError::NotLeader { leader }) => {
                v1::Reply::NotLeader(leader.map(|leader| leader.0))
            }
            Err(StoreError::DiskFull { outcome_unknown }) => {
                v1::Reply::DiskFull { outcome_unknown }
            }
            Err(error) if error.outcome_is_unknown() => v1::Reply::Unknown,
            Err(error) => failed(error),
        })
    }

    /// Handles the leader's request to transfer leadership. Both `Ok` and `Err` are replies to send; `Err` is a
    /// rejection or failure.
    async fn serve_transfer(
        &self,
        from: MemberId,
        message: &Message,
    ) -> Result<v1::Reply, v1::Reply> {
        let request: v1::TransferRequest = message.decode()?;
        self.check_epoch(from, request.from)?;
        self.check_probed()?;
        if self.is_damaged() {
            return Err(failed("this member lost a part of its log and may not lead yet"));
        }
        let rpc = TransferLeaderRequest::<TypeConfig<R>>::new(
            vote(request.from),
            MemberId(request.to),
            request.last.map(|last| log_id(last.into())),
        );
        match self.raft.handle_transfer_leader(rpc).await.map_err(failed)? {
            Ok(()) => Ok(v1::Reply::TransferAccepted),
            Err(refusal) => Err(failed(refusal)),
        }
    }

    /// Checks the sender of a snapshot chunk, and stores the chunk. Both `Ok` and `Err` are replies to send; `Err` is a
    /// rejection or failure.
    async fn serve_snapshot(
        self: &Arc<Self>,
        from: MemberId,
        message: &Message,
    ) -> Result<v1::Reply, v1::Reply> {
        let part: v1::SnapshotPart = message.decode()?;
        self.check_epoch(from, part.vote)?;
        self.check_probed()?;
        self.check_leader(from, part.vote.term, &[]).await.map_err(failed)?;
        self.check_sole_leader(part.vote)?;
        if part.offset == 0 {
            Box::pin(self.copy_hashes(from)).await;
        }
        self.receive_snapshot(part).await
    }
}

/// Converts the leader's reply to a forwarded command. Any other reply leaves the outcome unknown, which `Timeout`
/// expresses.
pub(super) fn command_reply(reply: v1::Reply) -> Result<Reply, StoreError> {
    match reply {
        v1::Reply::Outcome(outcome) => Ok(Reply::Outcome(outcome.into())),
        v1::Reply::Expired => Ok(Reply::Expired),
        v1::Reply::NotKnownBy(member) => Ok(Reply::NotKnownBy(MemberId(member))),
        v1::Reply::Done => Ok(Reply::Done),
        v1::Reply::NotLeader(leader) => Err(StoreError::NotLeader { leader: leader.map(MemberId) }),
        v1::Reply::DiskFull { outcome_unknown } => Err(StoreError::DiskFull { outcome_unknown }),
        v1::Reply::Unknown
        | v1::Reply::Failed(_)
        | v1::Reply::Appended
        | v1::Reply::AppendedUpTo(_)
        | v1::Reply::Conflict
        | v1::Reply::HigherVote(_)
        | v1::Reply::Vote { .. }
        | v1::Reply::SnapshotNext(_)
        | v1::Reply::SnapshotInstalled(_)
        | v1::Reply::SnapshotCorrupt
        | v1::Reply::ReadIndex { .. }
        | v1::Reply::TransferAccepted => Err(StoreError::Timeout),
    }
}
