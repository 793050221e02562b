//! Counts a leader's round trips to its followers, and checks that a deposed leader's view decides nothing.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures::future::{BoxFuture, ready};
use podium_store::{
    LeaderState, Membership, Outcome, StoreError, StoreHandle, Transaction, View, Watch,
};

use super::*;

const CURRENT_TERM: u64 = 2;

pub(crate) struct Leader {
    store: Arc<dyn StoreHandle>,
    round_trips: AtomicUsize,
    /// What the next unconfirmed read returns, as from an earlier term.
    stale_view: Mutex<Option<View>>,
    pub(crate) membership: Mutex<Membership>,
}

impl Leader {
    fn count<T>(&self, result: T) -> T {
        self.round_trips.fetch_add(1, Ordering::Relaxed);
        result
    }
}

impl StoreHandle for Leader {
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        self.count(self.store.transact(transaction))
    }

    fn transact_in(
        &self,
        _: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        self.transact(transaction)
    }

    fn submit_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Option<Outcome>, StoreError>> {
        Box::pin(async move {
            if term == CURRENT_TERM { self.transact(transaction).await.map(Some) } else { Ok(None) }
        })
    }

    fn read(&self) -> BoxFuture<'_, Result<View, StoreError>> {
        self.count(self.store.read())
    }

    fn read_unconfirmed(&self) -> BoxFuture<'_, Result<(View, Option<u64>), StoreError>> {
        let stale = self.stale_view.lock().unwrap().take().map(|view| (view, Some(1)));
        Box::pin(ready(Ok(stale.unwrap_or_else(|| (self.local(), Some(CURRENT_TERM))))))
    }

    fn confirm_term(&self, term: u64) -> BoxFuture<'_, bool> {
        self.count(Box::pin(ready(term == CURRENT_TERM)))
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

    fn status(&self) -> podium_store::Status {
        let membership = self.membership.lock().unwrap().clone();
        podium_store::Status { membership, ..self.store.status() }
    }

    fn standing(&self) -> LeaderState {
        self.store.standing()
    }

    fn standing_other_than(&self, seen: LeaderState) -> BoxFuture<'static, LeaderState> {
        self.store.standing_other_than(seen)
    }
}

pub(crate) async fn with_leader() -> (Fixture, Arc<Leader>) {
    let mut world = Fixture::new().await;
    let leader = Arc::new(Leader {
        store: Arc::new(world.store.clone()),
        round_trips: AtomicUsize::new(0),
        stale_view: Mutex::default(),
        membership: Mutex::default(),
    });
    world.pipeline = world.pipeline.with_store(leader.clone());
    (world, leader)
}

#[test]
fn each_write_or_refusal_takes_one_round_trip() {
    block_on(async {
        let (world, leader) = with_leader().await;
        let check = |succeeded: bool, expected: bool| {
            assert_eq!((succeeded, leader.round_trips.swap(0, Ordering::Relaxed)), (expected, 1));
        };
        for is_first in [true, false] {
            check(world.create(resources::CONFIG_MAPS, config_map("c")).await.is_ok(), is_first);
            check(
                world.merge(&config_key("c"), "", json!({"data": {"a": "2"}})).await.is_ok(),
                true,
            );
        }
        check(world.delete(&config_key("c"), &DeleteOptions::default()).await.is_ok(), true);
    });
}

#[test]
fn stale_view_neither_admits_nor_drops_a_write() {
    block_on(async {
        let (world, leader) = with_leader().await;
        world.create(resources::CONFIG_MAPS, config_map("c")).await.unwrap();
        let old = leader.local();
        world.merge(&config_key("c"), "", json!({"data": {"a": "2"}})).await.unwrap();
        let quota = json!({"metadata": {"name": "none", "namespace": "default"}, "spec": {"hard": {"pods": "0"}}});
        world.create(resources::RESOURCE_QUOTAS, quota).await.unwrap();

        *leader.stale_view.lock().unwrap() = Some(old.clone());
        assert_eq!(error_of(world.create(resources::PODS, pod("p")).await).0, 403);
        *leader.stale_view.lock().unwrap() = Some(old);
        world.merge(&config_key("c"), "", json!({"data": {"a": "1"}})).await.unwrap();
        assert_eq!(world.get(&config_key("c")).await.unwrap()["data"]["a"], "1");
    });
}
