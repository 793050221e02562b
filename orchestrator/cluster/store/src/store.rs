//! A running Raft store member and its interface. Reads and writes are in [`requests`].
//!
//! Submodules cover startup ([`open`], [`load`]), RPC handlers ([`serve`]), membership changes ([`membership_admin`]),
//! probes ([`peer_probe`]), quorum recovery ([`force_new_cluster`]), election order ([`election_order`]) and background
//! work ([`maintenance`], [`repair`], [`key_rotation`]).

mod election_order;
mod force_new_cluster;
mod history_check;
mod history_files;
mod key_rotation;
mod load;
mod maintenance;
mod membership_admin;
mod open;
mod peer_probe;
mod repair;
mod requests;
mod revision_bump;
mod saved_membership;
mod serve;
mod snapshot_receiver;
mod ticks;
mod unconfirmed;

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{AsyncRuntime, Raft, ServerState};
use podium_std_ext::MutexExt as _;

use crate::config::Config;
use crate::consensus::pre_votes::PreVotes;
use crate::consensus::state_machine::StateMachine;
use crate::consensus::{LeaderId, TypeConfig, membership, position};
use crate::disk::Disk;
use crate::encryption::Keys;
use crate::epoch_fence::EpochFence;
use crate::error::StoreError;
use crate::fatal;
use crate::format::history::SummaryRequest;
use crate::handle::{LeaderState, Role, Status, StoreHandle};
use crate::log::Log;
use crate::member::{FeatureLevel, Member, MemberId, Membership};
use crate::record::{Outcome, Revision, Transaction};
use crate::replica::Replica;
use crate::snapshot::Snapshots;
use crate::state::{Command, Position, Reply};
use crate::transport::{Message, MessageKind, Transport};
use crate::view::View;
use crate::watch::Watch;
use repair::Repair;
use snapshot_receiver::SnapshotReceiver;

/// A store member on runtime `R`. Clones refer to the same member.
///
/// A member dropped without [`Store::shutdown`] may keep running for a while, and a transport that holds the store
/// keeps it alive.
pub struct Store<R: AsyncRuntime> {
    core: Arc<Core<R>>,
}

/// A member's components.
struct Core<R: AsyncRuntime> {
    config: Config,
    disk: Arc<dyn Disk>,
    keys: Arc<Keys>,
    transport: Arc<dyn Transport>,
    log: Log<R>,
    replica: Arc<Replica>,
    snapshots: Arc<Snapshots>,
    raft: Raft<TypeConfig<R>, StateMachine>,
    fence: Arc<EpochFence>,
    pre_votes: Arc<PreVotes>,
    repair: Mutex<Repair>,
    comparisons: Mutex<history_check::Comparisons<R>>,
    receiver: SnapshotReceiver,
    /// The feature level given to [`Store::offer`].
    offer: Mutex<Option<FeatureLevel>>,
    /// Time of the last message from the leader.
    last_contact: Mutex<R::Instant>,
    /// Whether shutdown was requested.
    shutting_down: AtomicBool,
}

impl<R: AsyncRuntime> Clone for Store<R> {
    fn clone(&self) -> Self {
        Self { core: self.core.clone() }
    }
}

impl<R: AsyncRuntime> fmt::Debug for Store<R> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Store({})", self.core.config.member)
    }
}

impl<R: AsyncRuntime> Store<R> {
    /// Loads the disk and starts the member. With an empty disk, it waits to be initialised or added to a cluster.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if acknowledged data is lost and no peer can restore it; [`StoreError::TooNew`];
    /// [`StoreError::Disk`].
    pub async fn open(
        config: Config,
        disk: Arc<dyn Disk>,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, StoreError> {
        open::open(config, disk, transport).await
    }

    /// Initialises a cluster with these voters. Call it on one of them, or on all with the same set. The membership is
    /// durable when it returns.
    ///
    /// # Errors
    /// [`StoreError::Membership`] if this member is already initialised or is not in the set.
    pub async fn initialise(&self, members: Vec<Member>) -> Result<(), StoreError> {
        let members: BTreeMap<_, _> =
            members.into_iter().map(|member| (member.id, member)).collect();
        match self.core.raft.initialize(members).await {
            // openraft returns before the entry is durable.
            Ok(()) => {
                // Pin this member to the first recovery epoch.
                self.core.fence.classify(self.core.member(), 0);
                let synced = self.core.log.reaches(0).await;
                synced.map_err(|error| StoreError::disk("persisting the initial members", error))
            }
            Err(RaftError::APIError(error)) => Err(refused_membership(&error)),
            Err(RaftError::Fatal(fatal)) => Err(stopped(&fatal)),
        }
    }

    /// Like [`Self::initialise`], but elects the first leader sooner if all voters call it at about the same time.
    ///
    /// # Errors
    /// As [`Self::initialise`].
    pub async fn initialise_together(&self, members: Vec<Member>) -> Result<(), StoreError> {
        let is_first = members.iter().all(|member| member.id >= self.core.member());
        self.initialise(members).await?;
        if is_first {
            drop(R::spawn(election_order::resolve_split_vote(Arc::downgrade(&self.core))));
        }
        Ok(())
    }

    /// Handles a message from a member that the transport has authenticated.
    pub fn serve(&self, from: MemberId, message: Message) -> BoxFuture<'static, Message> {
        let core = self.core.clone();
        async move {
            match message.is::<SummaryRequest>().then(|| message.decode()) {
                Some(Ok(request)) => {
                    Message::encode(MessageKind::Reply, &core.summarize(from, &request))
                }
                Some(Err(_)) | None => Message::reply(&core.serve(from, message).await),
            }
        }
        .boxed()
    }

    /// Resolves when a peer reports that the cluster was recovered without this member.
    pub fn superseded(&self) -> BoxFuture<'static, ()> {
        let told = self.core.fence.until_superseded();
        async move {
            if !told.await {
                pending::<()>().await;
            }
        }
        .boxed()
    }

    /// Asks all peers for their last log position, and returns those of the peers that responded.
    pub async fn ask_around(&self) -> BTreeMap<MemberId, Position> {
        self.core.probe_peers().await
    }

    /// Returns, for each other reachable voter, whether it is a leader that a quorum has just confirmed. The caller can
    /// thus tell whether only this member is stuck, or the cluster has no leader.
    pub async fn led(&self) -> BTreeMap<MemberId, bool> {
        self.core.led().await
    }

    /// Returns the reachable voters that have lost acknowledged data, including this one.
    pub async fn find_damaged_voters(&self) -> Vec<MemberId> {
        self.core.find_damaged_voters().await
    }

    /// Returns this member's last log position.
    #[must_use]
    pub fn last_position(&self) -> Position {
        self.core.log.shared.memory().last().unwrap_or_default()
    }

    /// Stops this member and marks it for quorum recovery: at the next open it becomes the sole member, with its own
    /// data. Other members can rejoin only with empty disks, and entries that only they had are lost.
    ///
    /// # Errors
    /// [`StoreError::Membership`] if it is not a voter, [`StoreError::Superseded`], [`StoreError::Disk`]. The member
    /// may have stopped anyway.
    pub async fn force_new_cluster(&self) -> Result<(), StoreError> {
        self.core.request_recovery().await
    }

    /// Returns the applied membership and its log position. Only a quorum recovery without this member can revert it.
    #[must_use]
    pub fn applied_membership(&self) -> (Position, Arc<Membership>) {
        let state = self.core.replica.state();
        (state.membership_position.unwrap_or_default(), state.membership)
    }

    /// Sets the feature level that this member announces. Call it once no rollback needs a lower one: the cluster's
    /// level never falls.
    pub fn offer(&self, level: FeatureLevel) {
        *self.core.offer.lock_unpoisoned() = Some(level);
    }

    /// Raises the cluster's store format version (feature level) if every member has announced support for it. Call it
    /// on the leader.
    ///
    /// # Errors
    /// [`StoreError::NotKnownByAll`], and those of a write.
    pub async fn raise_feature_level(&self, to: FeatureLevel) -> Result<(), StoreError> {
        match self.core.propose(Command::Raise { to }, None).await? {
            Reply::NotKnownBy(member) => Err(StoreError::NotKnownByAll { level: to, member }),
            Reply::Outcome(_) | Reply::Expired | Reply::Done => Ok(()),
        }
    }

    /// Writes a snapshot now, regardless of the log size, and releases the log that it covers.
    ///
    /// # Errors
    /// [`StoreError::DiskFull`], [`StoreError::Disk`], [`StoreError::Stopped`].
    pub async fn snapshot(&self) -> Result<(), StoreError> {
        self.core.snapshot().await
    }

    /// Returns any non-transient disk error from the last snapshot or from the log. A log error stops the member.
    #[must_use]
    pub fn disk_failure(&self) -> Option<String> {
        self.core.log.shared.failure.get().cloned().or_else(|| self.core.snapshots.failure())
    }

    /// Shuts down gracefully: acknowledged data is durable, nothing more is acknowledged and all watches end.
    pub async fn shutdown(&self) {
        self.core.shut_down().await;
    }

    /// Waits until the member stops unexpectedly and returns the reason. It does not restart: the caller must reopen
    /// it, preferably in a new process.
    pub fn failure(&self) -> BoxFuture<'static, String> {
        let core = self.core.clone();
        async move {
            // No log reaches this index, so the wait ends only when the member stops.
            let _ = core.replica.applied(u64::MAX).await;
            match core.replica.closed() {
                Some(reason) if !core.shutting_down.load(Ordering::Acquire) => reason,
                Some(_) | None => pending().await,
            }
        }
        .boxed()
    }
}

impl<R: AsyncRuntime> StoreHandle for Store<R> {
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        fatal::future(async move {
            let command = self.core.command(transaction)?;
            self.core.propose(command, None).await?.into_outcome()
        })
    }

    fn transact_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        fatal::future(async move {
            let command = self.core.command(transaction)?;
            self.core.propose(command, Some(term)).await?.into_outcome()
        })
    }

    fn submit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        fatal::future(async move {
            let command = self.core.command(transaction)?;
            self.core.submit(&command).await?.into_outcome()
        })
    }

    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        fatal::future(self.core.read())
    }

    fn read_unconfirmed(&self) -> BoxFuture<'_, Result<(View, Option<u64>), StoreError>> {
        fatal::future(self.core.read_unconfirmed())
    }

    fn confirm_term(&self, term: u64) -> BoxFuture<'_, bool> {
        fatal::future(self.core.confirm_term(term))
    }

    fn submit_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Option<Outcome>, StoreError>> {
        fatal::future(self.core.submit_in(term, transaction))
    }

    fn local(&self) -> View {
        fatal::call(|| self.core.replica.view())
    }

    fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError> {
        fatal::call(|| self.core.replica.view_at(prefix, revision))
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        fatal::call(|| self.core.replica.watch(prefix, after))
    }

    fn status(&self) -> Status {
        fatal::call(|| self.core.status())
    }

    fn standing(&self) -> LeaderState {
        standing(&self.core.raft.server_metrics())
    }

    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState> {
        let mut metrics = self.core.raft.server_metrics();
        async move {
            loop {
                let now = standing(&metrics);
                if now != seen {
                    return now;
                }
                if metrics.changed().await.is_err() {
                    return pending().await;
                }
            }
        }
        .boxed()
    }
}

/// Derives the leadership state from openraft's metrics. They report the last durable vote, so a new leader is reported
/// only once its vote is durable.
fn standing<R: AsyncRuntime>(
    metrics: &impl WatchReceiver<R::Watch, RaftServerMetrics<TypeConfig<R>>>,
) -> LeaderState {
    let metrics = metrics.borrow_watched();
    let LeaderId { term, voted_for } = metrics.vote.leader_id;
    let leads = metrics.state == ServerState::Leader && voted_for == metrics.id;
    LeaderState { leads, term }
}

impl<R: AsyncRuntime> Core<R> {
    fn member(&self) -> MemberId {
        self.config.member
    }

    async fn shut_down(&self) {
        self.shutting_down.store(true, Ordering::Release);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.replica.close("it was shut down");
        self.log.close().await;
    }

    /// Fails if this member has stopped or diverged, or a quorum recovery has excluded it.
    fn check_serving(&self) -> Result<(), StoreError> {
        if let Some(reason) = self.replica.closed() {
            return Err(StoreError::Stopped { reason });
        }
        if self.fence.is_superseded() {
            Err(StoreError::Superseded)
        } else if self.fence.is_diverged() {
            Err(StoreError::Diverged)
        } else {
            Ok(())
        }
    }

    /// Returns the locally known leader.
    fn leader(&self) -> Option<MemberId> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    /// Resolves when the locally known leader differs from `seen`.
    async fn leader_other_than(&self, seen: Option<MemberId>) {
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().current_leader == seen {
            if metrics.changed().await.is_err() {
                return pending().await;
            }
        }
    }

    fn status(&self) -> Status {
        let state = self.replica.state();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let stopped = self
            .replica
            .closed()
            .or_else(|| metrics.running_state.as_ref().err().map(ToString::to_string));
        let stored = &metrics.membership_config;
        let lost_membership = self.membership_lost_after(stored.log_id().as_ref().map(position));
        let members = lost_membership.unwrap_or_else(|| membership(stored.membership()));
        let role = match metrics.state {
            _ if stopped.is_some() => Role::Stopped,
            _ if self.fence.is_superseded() => Role::Superseded,
            _ if self.fence.is_diverged() => Role::Diverged,
            // Check this first, because the corruption may have erased the membership.
            _ if self.is_damaged() => Role::Damaged,
            _ if members.voters.is_empty() => Role::Blank,
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        };
        Status {
            member: self.member(),
            role,
            term: metrics.current_term,
            leader: metrics.current_leader,
            applied: state.view.revision,
            applied_index: state.applied_index(),
            oldest: self.replica.oldest(),
            last_index: metrics.last_log_index.unwrap_or(0),
            snapshot_index: self
                .snapshots
                .current()
                .and_then(|snapshot| snapshot.applied)
                .map_or(0, |applied| applied.index),
            membership: members,
            feature_level: state.level,
            keys: state.view.len(),
            state_bytes: state.view.bytes(),
            log_bytes: self.log.bytes(),
            disk_full: self.log.shared.space.is_full(),
            snapshot_percent: self.receiver.percent(),
            stopped,
        }
    }
}

fn stopped(fatal: &impl fmt::Display) -> StoreError {
    StoreError::Stopped { reason: fatal.to_string() }
}

fn refused_membership(error: &impl fmt::Display) -> StoreError {
    StoreError::Membership { reason: error.to_string() }
}

fn write_error<R: AsyncRuntime>(
    error: &RaftError<TypeConfig<R>, ClientWriteError<TypeConfig<R>>>,
) -> StoreError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            StoreError::NotLeader { leader: forward.leader_id }
        }
        // A deposed leader discarded the entry, but the next leader may have kept it.
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => StoreError::Timeout,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            refused_membership(error)
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => {
            refused_membership(error)
        }
        RaftError::Fatal(fatal) => stopped(fatal),
    }
}
