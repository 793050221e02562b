//! Versions side by side: members that become another version one after the other, forward and back, with writes in between.
//!
//! To the store, a version is what it reads and what it offers ([`FeatureLevel`]). What changes between these is real: level 2 brought
//! another form of records and messages.

use std::collections::BTreeMap;

use podium_store::{
    Config, FeatureLevel, Guard, MemberId, MembershipAdmin, StoreError, StoreHandle,
};

use crate::cluster::{
    Cluster, committed, config, eventually, put, small_log, text, transaction, write,
};

const FIRST: FeatureLevel = FeatureLevel::FIRST;
const SECOND: FeatureLevel = FeatureLevel::BYTE_LIMIT;
/// What four versions in a row read, and offer: what the version two before them read. So the second, which learned level 2, is not
/// the one that makes a cluster use it.
const VERSIONS: [(FeatureLevel, FeatureLevel); 4] =
    [(FIRST, FIRST), (SECOND, FIRST), (SECOND, FIRST), (SECOND, SECOND)];

fn program(member: MemberId, version: usize) -> Config {
    let (supports, offers) = VERSIONS[version];
    Config { supports, offers, ..config(member) }
}

/// Three members, and what they must hold.
struct Scenario {
    cluster: Cluster,
    written: BTreeMap<String, String>,
    count: usize,
}

impl Scenario {
    async fn begin() -> Self {
        let cluster = Cluster::start_as(3, small_log(), |id| program(id, 0)).await;
        Self { cluster, written: BTreeMap::new(), count: 0 }
    }

    /// Writes by way of every member that runs, so that it also travels.
    async fn write(&mut self) {
        for store in self.cluster.stores.values() {
            for _ in 0..4 {
                self.count += 1;
                let (key, value) = (format!("/k/{:02}", self.count % 20), self.count.to_string());
                // The limit is what has a form of its own from level 2 on.
                let put = transaction(vec![Guard::Bytes(1 << 20)], vec![put(&key, &value)]);
                committed(store.submit(put).await.unwrap());
                self.written.insert(key, value);
            }
        }
    }

    async fn check(&self) {
        for store in self.cluster.stores.values() {
            let view = store.read().await.unwrap();
            let held = view.range("").map(|it| (it.key.to_string(), text(&it.value)));
            assert!(held.eq(self.written.clone()), "{store:?} holds something else");
        }
    }

    /// Who leads comes first, or last.
    async fn order(&self, leader_first: bool) -> Vec<MemberId> {
        let leader = self.cluster.leader().await.status().member;
        let mut order: Vec<_> = self.cluster.stores.keys().copied().collect();
        order.sort_by_key(|id| (*id == leader) != leader_first);
        order
    }

    /// As a machine is upgraded: the others go on meanwhile.
    async fn restart_as(&mut self, member: MemberId, version: usize) {
        let leader = self.cluster.leader().await;
        if leader.status().member == member {
            let mut others = self.cluster.stores.keys().copied();
            let heir = others.rfind(|id| *id != member).unwrap();
            leader.hand_over(heir).await.unwrap();
            let heir = self.cluster.stores[&heir].clone();
            eventually("another to lead", || heir.standing().leads).await;
        }
        drop(leader);
        self.cluster.power_off(member).await;
        self.write().await;
        self.cluster.open_as(program(member, version)).await.unwrap();
        self.write().await;
        self.check().await;
    }
}

/// All become each of these versions in turn: forward, back by two, and forward again.
async fn versions_take_turns(leader_first: bool) {
    let mut story = Scenario::begin().await;
    story.write().await;
    let turns = [(1, FIRST), (2, FIRST), (3, SECOND), (2, SECOND), (1, SECOND), (3, SECOND)];
    for (version, level) in turns {
        for member in story.order(leader_first).await {
            story.restart_as(member, version).await;
        }
        let stores = || story.cluster.stores.values();
        let all_have = || stores().all(|store| store.status().feature_level == level);
        eventually("the level that all offer", all_have).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_follow_each_other_and_go_back_with_the_leader_first() {
    versions_take_turns(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_follow_each_other_and_go_back_with_the_leader_last() {
    versions_take_turns(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_before_those_that_may_come_back_refuses_the_store_and_leaves_it_whole() {
    let mut cluster = Cluster::start_as(1, small_log(), |id| program(id, 3)).await;
    let (member, store) = (MemberId(1), cluster.leader().await);
    write(&store, "/a", "1").await;
    eventually("the level", || store.status().feature_level == SECOND).await;
    store.snapshot().await.unwrap();
    drop(store);
    cluster.power_off(member).await;
    let refused = cluster.open_as(program(member, 0)).await.unwrap_err();
    assert!(matches!(refused, StoreError::TooNew { required: SECOND, .. }), "{refused}");
    cluster.open_as(program(member, 1)).await.unwrap();
    let view = cluster.stores[&member].read().await.unwrap();
    assert_eq!(view.get("/a").map(|record| text(&record.value)).as_deref(), Some("1"));
}
