//! Store wrapper for exactly-once creation. The transaction that creates the object also requires and deletes its queue
//! key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use podium_store::{
    Guard, LeaderState, Operation, Outcome, Revision, Status, StoreError, StoreHandle, Transaction,
    View, Watch,
};

pub(super) struct CreateOnceStore {
    store: Arc<dyn StoreHandle>,
    key: Arc<str>,
    /// Set once the object is created. Later writes, such as quota usage, pass through unchanged.
    created: AtomicBool,
}

impl CreateOnceStore {
    pub(super) fn new(store: Arc<dyn StoreHandle>, key: Arc<str>) -> Self {
        Self { store, key, created: AtomicBool::new(false) }
    }

    fn with_key(&self, mut transaction: Transaction) -> Transaction {
        if !self.created.load(Ordering::Relaxed) {
            // The size limit must remain the last guard.
            transaction.guards.insert(0, Guard::Exists(Arc::clone(&self.key)));
            transaction.operations.insert(0, Operation::Delete { key: Arc::clone(&self.key) });
        }
        transaction
    }

    fn record_outcome(&self, outcome: &Result<Outcome, StoreError>) {
        if matches!(outcome, Ok(Outcome::Committed { .. })) {
            self.created.store(true, Ordering::Relaxed);
        }
    }
}

impl StoreHandle for CreateOnceStore {
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let transaction = self.with_key(transaction);
        self.store.transact(transaction).inspect(|outcome| self.record_outcome(outcome)).boxed()
    }

    fn submit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let transaction = self.with_key(transaction);
        self.store.submit(transaction).inspect(|outcome| self.record_outcome(outcome)).boxed()
    }

    fn transact_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        let transaction = self.with_key(transaction);
        self.store
            .transact_in(term, transaction)
            .inspect(|outcome| self.record_outcome(outcome))
            .boxed()
    }

    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        self.store.read()
    }

    fn local(&self) -> View {
        self.store.local()
    }

    fn view_at(&self, prefix: &str, revision: Revision) -> Result<View, StoreError> {
        self.store.view_at(prefix, revision)
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        self.store.watch(prefix, after)
    }

    fn status(&self) -> Status {
        self.store.status()
    }

    fn standing(&self) -> LeaderState {
        self.store.standing()
    }

    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState> {
        self.store.standing_other_than(seen)
    }
}
