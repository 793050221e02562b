//! Writes and linearizable reads, on the leader or forwarded to it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::{Either, select};
use openraft::async_runtime::Instant as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::metrics::RaftMetrics;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{AsyncRuntime, ReadPolicy};

use super::{Core, serve, stopped, write_error};
use crate::consensus::network::{CallError, call};
use crate::consensus::{Term, TypeConfig};
use crate::error::StoreError;
use crate::format::v1;
use crate::member::{FeatureLevel, MemberId};
use crate::planted_bugs::{self, Bug};
use crate::record::Transaction;
use crate::state::{Command, Reply};
use crate::transport::{Message, MessageKind};
use crate::view::View;

/// Timeout for calls to the leader, as a multiple of the leader lease. After that, the leader is gone or the reply was
/// lost.
const REPLY_TIMEOUT_LEASES: u32 = 3;

impl<R: AsyncRuntime> Core<R> {
    /// Builds a transaction command, dropping the byte limit if some member may not support it yet.
    pub(super) fn command(&self, mut transaction: Transaction) -> Result<Command, StoreError> {
        transaction.validate()?;
        if transaction.byte_limit().is_some() && self.replica.level() < FeatureLevel::BYTE_LIMIT {
            transaction.guards.pop();
        }
        Ok(Command::Transact { transaction, basis: self.replica.applied_index() })
    }

    /// Proposes a command on this member, without forwarding it. If `term` is given, this member must be the leader in
    /// that term.
    pub(super) async fn propose(
        &self,
        command: Command,
        term: Option<u64>,
    ) -> Result<Reply, StoreError> {
        self.check_serving()?;
        if self.log.shared.space.is_full() {
            return Err(StoreError::DiskFull { outcome_unknown: false });
        }
        let required = command.level();
        let supported = self.replica.level();
        if required > supported {
            return Err(StoreError::TooNew { required, supported });
        }
        let write = self.write(Arc::new(command), term);
        let write = pin!(R::timeout(self.config.timings.request, write));
        match select(write, pin!(self.log.shared.space.until_full())).await {
            // The entry may have committed before the recovery, or only in the superseded log, so the outcome is
            // unknown.
            Either::Left((Ok(_), _)) if self.fence.is_superseded() => Err(StoreError::Timeout),
            Either::Left((Ok(answer), _)) => answer,
            Either::Left((Err(_), _)) => Err(StoreError::Timeout),
            Either::Right(((), _)) => Err(StoreError::DiskFull { outcome_unknown: true }),
        }
    }

    /// Writes a command to the log. A leader without a recent quorum acknowledgement rejects writes but names no other
    /// leader, so this retries until it regains a quorum or is replaced.
    async fn write(
        &self,
        mut command: Arc<Command>,
        term: Option<u64>,
    ) -> Result<Reply, StoreError> {
        loop {
            let (responder, answer) = ProgressResponder::complete_only();
            let mut request = self.raft.write(command.clone()).responder(responder);
            if let Some(term) = term {
                request = request.with_leader(Term::new(term));
            }
            request.await.map_err(|fatal| stopped(&fatal))?;
            let answer = answer.await.map_err(|error| stopped(&error))?;
            match answer {
                Ok(written) => match self.renew_if_expired(&command, &written.data) {
                    Some(renewed) => command = Arc::new(renewed),
                    None => return Ok(written.data),
                },
                Err(error) => match write_error::<R>(&RaftError::APIError(error)) {
                    StoreError::NotLeader { leader: None }
                        if self.leader() == Some(self.member()) =>
                    {
                        self.until_quorum_acked().await?;
                    }
                    error => return Err(error),
                },
            }
        }
    }

    /// Returns the command to propose again if a transaction expired without ever having run.
    fn renew_if_expired(&self, command: &Command, reply: &Reply) -> Option<Command> {
        let (Command::Transact { transaction, basis }, Reply::Expired) = (command, reply) else {
            return None;
        };
        let basis = self.replica.renew_basis(transaction.id, *basis)?;
        Some(Command::Transact { transaction: transaction.clone(), basis })
    }

    /// Resolves when this leader has a recent quorum acknowledgement or is no longer the leader.
    async fn until_quorum_acked(&self) -> Result<(), StoreError> {
        let (me, lease) = (self.member(), self.config.timings.election_max);
        let is_heard = move |metrics: &RaftMetrics<TypeConfig<R>>| {
            let last_contact = metrics.last_quorum_acked;
            metrics.current_leader != Some(me)
                || last_contact.is_some_and(|at| at.elapsed() < lease)
        };
        let last_contact =
            self.raft.wait(None).metrics(is_heard, "a quorum has acknowledged the leader").await;
        last_contact.map(drop).map_err(|error| stopped(&error))
    }

    /// Submits a command through the current leader. The command must be idempotent.
    pub(super) async fn submit(&self, command: &Command) -> Result<Reply, StoreError> {
        self.submit_with(|| self.attempt(command)).await
    }

    /// Repeats `send` until there is a result. An error says that nothing changed only if that holds for every attempt.
    pub(super) async fn submit_with<F>(
        &self,
        send: impl Fn() -> F + Sync,
    ) -> Result<Reply, StoreError>
    where
        F: Future<Output = Result<Reply, StoreError>> + Send,
    {
        let send = &send;
        // An attempt counts from its start until it is known to have changed nothing.
        let uncertain_attempts = &AtomicU32::new(0);
        let attempt = move || async move {
            uncertain_attempts.fetch_add(1, Ordering::Relaxed);
            let result = send().await;
            if result.as_ref().is_err_and(|error| !error.outcome_is_unknown()) {
                uncertain_attempts.fetch_sub(1, Ordering::Relaxed);
            }
            result
        };
        self.retry_on_leader(attempt).await.map_err(|error| match error {
            _ if error.outcome_is_unknown() || uncertain_attempts.load(Ordering::Relaxed) == 0 => {
                error
            }
            StoreError::DiskFull { .. } => StoreError::DiskFull { outcome_unknown: true },
            _ => StoreError::Timeout,
        })
    }

    /// Retries until there is a result or the request times out. On a leader change it abandons the attempt, since the
    /// old leader may be dead, and tries the new one immediately.
    async fn retry_on_leader<T: Send, F>(
        &self,
        attempt: impl Fn() -> F + Sync,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, StoreError>> + Send,
    {
        let attempts = async {
            loop {
                self.check_serving()?;
                let deposed = pin!(self.leader_other_than(self.leader()));
                match select(pin!(attempt()), deposed).await {
                    Either::Left((
                        Err(StoreError::NotLeader { .. } | StoreError::Timeout),
                        deposed,
                    )) => {
                        // Retry after a leader change or one heartbeat, whichever comes first.
                        let _ = R::timeout(self.config.timings.heartbeat, deposed).await;
                    }
                    Either::Left((answer, _)) => return answer,
                    Either::Right(((), _)) => {}
                }
            }
        };
        R::timeout(self.config.timings.request, attempts).await.map_err(|_| StoreError::Timeout)?
    }

    /// Makes one attempt to commit a command: proposes it if this member leads, and otherwise forwards it to the
    /// leader. A failed call becomes `Timeout`, because its outcome is unknown.
    pub(super) async fn attempt(&self, command: &Command) -> Result<Reply, StoreError> {
        let leader = match self.leader() {
            None => return Err(StoreError::NotLeader { leader: None }),
            Some(leader) if leader == self.member() => {
                return self.propose(command.clone(), None).await;
            }
            Some(leader) if self.is_following(leader) => leader,
            Some(_) => return Err(StoreError::NotLeader { leader: None }),
        };
        let message = Message::forward(command);
        let time_limit = self.config.timings.election_max.saturating_mul(REPLY_TIMEOUT_LEASES);
        match call::<R>(&*self.transport, leader, message, time_limit).await {
            Ok(reply) => serve::command_reply(reply),
            Err(
                CallError::Timeout { .. }
                | CallError::Transport(_)
                | CallError::Failed { .. }
                | CallError::Superseded,
            ) => Err(StoreError::Timeout),
            Err(CallError::Mismatch { .. }) => Err(StoreError::NotLeader { leader: Some(leader) }),
        }
    }

    /// Performs a linearizable read.
    pub(super) async fn read(&self) -> Result<View, StoreError> {
        if planted_bugs::active(Bug::StaleRead) {
            return Ok(self.replica.view());
        }
        self.retry_on_leader(move || async move {
            let index = self.read_index().await?;
            self.replica.applied(index).await
        })
        .await?;
        self.check_serving()?;
        Ok(self.replica.view())
    }

    /// Returns the index that must be applied before serving a read that starts now.
    async fn read_index(&self) -> Result<u64, StoreError> {
        match self.leader() {
            None => Err(StoreError::NotLeader { leader: None }),
            Some(leader) if leader == self.member() => self.read_index_as_leader().await,
            Some(leader) if !self.is_following(leader) => {
                Err(StoreError::NotLeader { leader: None })
            }
            Some(leader) => self.ask_read_index(leader).await.map(|(index, _)| index),
        }
    }

    /// Confirms leadership with a quorum and returns the read index.
    pub(super) async fn read_index_as_leader(&self) -> Result<u64, StoreError> {
        // The confirmation may have to wait for a heartbeat that is already in flight.
        let time_limit = self.config.timings.election_max.saturating_mul(2);
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(time_limit);
        match self.raft.get_read_linearizer(option).await {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(StoreError::NotLeader { leader: forward.leader_id })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(StoreError::Timeout)
            }
            Err(RaftError::Fatal(fatal)) => Err(stopped(&fatal)),
        }
    }

    /// Requests a member's read index. Only a leader confirmed by a quorum returns one.
    pub(super) async fn call_for_read_index(
        &self,
        member: MemberId,
    ) -> Result<v1::Reply, CallError> {
        let message = Message::encode(MessageKind::ReadIndex, &v1::ReadIndexRequest {});
        let time_limit = self.config.timings.election_max.saturating_mul(REPLY_TIMEOUT_LEASES);
        call::<R>(&*self.transport, member, message, time_limit).await
    }

    /// Requests the leader's read index, and the last entry of its log at that time.
    pub(super) async fn ask_read_index(
        &self,
        leader: MemberId,
    ) -> Result<(u64, Option<v1::Position>), StoreError> {
        match self.call_for_read_index(leader).await {
            Ok(v1::Reply::ReadIndex { index, last }) => Ok((index, last)),
            Ok(v1::Reply::NotLeader(leader)) => {
                Err(StoreError::NotLeader { leader: leader.map(MemberId) })
            }
            Ok(_) | Err(_) => Err(StoreError::Timeout),
        }
    }
}
