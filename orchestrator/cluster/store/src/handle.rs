//! Client interface of the store (the counterpart of etcd's KV and Watch APIs).

use futures::future::BoxFuture;

use crate::error::StoreError;
use crate::member::{FeatureLevel, MemberId, Membership};
use crate::record::{Outcome, Revision, Transaction};
use crate::view::View;
use crate::watch::Watch;

/// A handle to one member's store.
pub trait StoreHandle: Send + Sync {
    /// Executes a transaction. Works only on the leader.
    ///
    /// A failed guard is an [`Outcome`], not an error. After an error for which [`StoreError::outcome_is_unknown`]
    /// holds, retrying with the same ID is idempotent.
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>>;

    /// Like [`StoreHandle::transact`], but from any member: forwards the transaction to the leader and retries with the
    /// same ID until it gets a result or times out.
    fn submit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        self.transact(transaction)
    }

    /// Like [`StoreHandle::transact`], but proposes only while this member is the leader in `term`, so that a leader's
    /// decisions do not outlive its term. Otherwise fails with [`StoreError::NotLeader`].
    fn transact_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>>;

    /// Linearizable read (ReadIndex): returns a view with every transaction acknowledged before the call. Works on any
    /// member that can reach a leader with a quorum.
    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>>;

    /// Like [`StoreHandle::read`], but a leader may skip the round trip to its followers, and then also returns its
    /// term. Such a view is linearizable only if [`StoreHandle::submit_in`] or [`StoreHandle::confirm_term`] later
    /// succeeds for that term.
    fn read_unconfirmed(&self) -> BoxFuture<'_, Result<(View, Option<u64>), StoreError>> {
        Box::pin(async move { Ok((self.read().await?, None)) })
    }

    /// Whether a quorum confirms now that this member still leads in `term`.
    fn confirm_term(&self, _term: u64) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Like [`StoreHandle::transact_in`], but it asks the next leader for the result if the term ends. `None` means
    /// that the transaction has changed nothing and never will.
    fn submit_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Option<Outcome>, StoreError>> {
        Box::pin(async move { self.transact_in(term, transaction).await.map(Some) })
    }

    /// Returns the locally applied state without waiting. It may be stale, but is monotonic within a process.
    fn local(&self) -> View;

    /// The keys that start with `prefix`, as they were at a revision that is still in the history. Other keys may be
    /// newer.
    ///
    /// # Errors
    /// [`StoreError::TooOld`] or [`StoreError::Future`].
    fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError>;

    /// Watches every event with a revision above `after` and a key that starts with `prefix`, in order and without a
    /// gap. `after` may be ahead of the locally applied revision.
    ///
    /// # Errors
    /// [`StoreError::TooOld`].
    fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError>;

    /// Returns this member's status.
    fn status(&self) -> Status;

    /// Returns the leadership part of [`StoreHandle::status`] cheaply.
    fn standing(&self) -> LeaderState;

    /// Waits until the leadership state differs from `seen` and returns it. Never resolves after the member has
    /// stopped.
    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState>;
}

/// A member's leadership state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderState {
    /// Whether the member believes it is the leader.
    pub leads: bool,
    /// The term of the member's last durable vote. For a leader, this is the term that it leads.
    pub term: u64,
}

impl LeaderState {
    /// Whether the member is the leader in this term.
    #[must_use]
    pub fn leads_in(self, term: u64) -> bool {
        self.leads && self.term == term
    }
}

/// A member's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Uninitialised: waiting to join or initialise a cluster.
    Blank,
    /// Accepts writes.
    Leader,
    /// Replicates the log and votes.
    Follower,
    /// A voter that is running an election.
    Candidate,
    /// Replicates the log without voting.
    Learner,
    /// A member that lost part of its log to corruption. Replicates, but neither votes nor leads until a leader has
    /// repaired it.
    Damaged,
    /// Excluded by quorum recovery. No longer participates and must be added again.
    Superseded,
    /// Its history conflicts with that of the other voters. It takes no part until an administrator chooses one.
    Diverged,
    /// Stopped for the reason in [`Status::stopped`].
    Stopped,
}

/// The status of one member.
#[derive(Debug, Clone)]
pub struct Status {
    pub member: MemberId,
    pub role: Role,
    /// The term of the member's vote.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// The last revision that this member has applied.
    pub applied: Revision,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// The oldest revision available to `view_at` for all keys.
    pub oldest: Revision,
    /// Index of the last local log entry.
    pub last_index: u64,
    /// The last log index covered by the latest durable snapshot.
    pub snapshot_index: u64,
    /// The latest locally known membership.
    pub membership: Membership,
    /// The cluster's feature level (store format version).
    pub feature_level: FeatureLevel,
    /// Number of keys in the current state.
    pub keys: usize,
    /// Total size of all keys and values, in bytes.
    pub state_bytes: usize,
    /// Bytes of the log since the last snapshot.
    pub log_bytes: u64,
    /// Whether writes are rejected because the log cannot grow.
    pub disk_full: bool,
    /// How much of a snapshot from the leader has arrived, while one is being received or installed.
    pub snapshot_percent: Option<u64>,
    /// Why the member stopped, if it did.
    pub stopped: Option<String>,
}
