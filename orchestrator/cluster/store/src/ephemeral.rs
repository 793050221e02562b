//! In-memory, single-member store without a log, for `podium plan` and for tests of higher layers.
//!
//! It has the real state, history and watches, persists nothing and completes every call immediately.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};

use crate::error::StoreError;
use crate::handle::{LeaderState, Role, Status, StoreHandle};
use crate::history::HistoryLimits;
use crate::member::{FeatureLevel, MemberId, Membership};
use crate::record::{Outcome, Revision, Transaction};
use crate::replica::Replica;
use crate::state::{Command, Position, State};
use crate::view::View;
use crate::watch::Watch;

/// An in-memory store. Clones share the same state.
#[derive(Debug, Clone)]
pub struct EphemeralStore {
    replica: Arc<Replica>,
    index: Arc<AtomicU64>,
}

impl Default for EphemeralStore {
    fn default() -> Self {
        Self::new(HistoryLimits::default())
    }
}

impl EphemeralStore {
    /// Creates an empty store with these history limits.
    #[must_use]
    pub fn new(limits: HistoryLimits) -> Self {
        Self::at_level(limits, FeatureLevel::SUPPORTED)
    }

    /// Creates an empty store that behaves like a cluster at this feature level.
    #[must_use]
    pub fn at_level(limits: HistoryLimits, level: FeatureLevel) -> Self {
        let replica = Replica::new(limits);
        replica.update(|state| state.level = level);
        Self { replica, index: Arc::new(AtomicU64::new(0)) }
    }

    /// Creates a store that starts with the records of `view`, which it shares instead of copying.
    #[must_use]
    pub fn from_view(view: View) -> Self {
        let store = Self::default();
        store.replica.install(State { view, ..store.replica.state() });
        store
    }

    /// Compacts the history up to and including a revision, as a real leader does after a few minutes.
    pub fn compact(&self, before: Revision) {
        self.apply(&Command::Compact { before });
    }

    fn apply(&self, command: &Command) -> crate::state::Reply {
        let index = self.index.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        self.replica.apply(Position { term: 1, index }, Some(command))
    }

    fn decide(&self, transaction: Transaction) -> Result<Outcome, StoreError> {
        transaction.validate()?;
        let basis = self.replica.applied_index();
        self.apply(&Command::Transact { transaction, basis }).into_outcome()
    }
}

impl StoreHandle for EphemeralStore {
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        ready(self.decide(transaction)).boxed()
    }

    fn transact_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        match self.standing().leads_in(term) {
            true => self.transact(transaction),
            false => ready(Err(StoreError::NotLeader { leader: Some(MemberId(1)) })).boxed(),
        }
    }

    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        ready(Ok(self.replica.view())).boxed()
    }

    fn local(&self) -> View {
        self.replica.view()
    }

    fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError> {
        self.replica.view_at(prefix, revision)
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        self.replica.watch(prefix, after)
    }

    fn status(&self) -> Status {
        let state = self.replica.state();
        Status {
            member: MemberId(1),
            role: Role::Leader,
            term: 1,
            leader: Some(MemberId(1)),
            applied: state.view.revision,
            applied_index: state.applied_index(),
            oldest: self.replica.oldest(),
            last_index: state.applied_index(),
            snapshot_index: 0,
            membership: Membership::default(),
            feature_level: state.level,
            keys: state.view.len(),
            state_bytes: state.view.bytes(),
            log_bytes: 0,
            disk_full: false,
            snapshot_percent: None,
            stopped: None,
        }
    }

    fn standing(&self) -> LeaderState {
        LeaderState { leads: true, term: 1 }
    }

    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState> {
        match self.standing() == seen {
            true => pending().boxed(),
            false => ready(self.standing()).boxed(),
        }
    }
}
