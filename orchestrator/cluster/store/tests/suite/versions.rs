//! Rolling upgrade and rollback tests with mixed versions and interleaved writes.
//!
//! A Podium version is modelled by two [`FeatureLevel`]s (store format versions): the newest that it can read, and the newest that it
//! offers to use. The tests use real format differences: level 2 added record and message encodings.

use std::collections::BTreeMap;

use podium_store::{
    Config, FeatureLevel, Guard, MemberId, MembershipAdmin, StoreError, StoreHandle,
};

use crate::cluster::{
    Cluster, committed, config, eventually, put, small_log, text, transaction, write,
};

const FIRST: FeatureLevel = FeatureLevel::FIRST;
const SECOND: FeatureLevel = FeatureLevel::BYTE_LIMIT;
/// The supported and offered levels of four consecutive versions. Each offers the level supported two versions earlier, so the version that
/// adds level 2 does not enable it.
const VERSIONS: [(FeatureLevel, FeatureLevel); 4] =
    [(FIRST, FIRST), (SECOND, FIRST), (SECOND, FIRST), (SECOND, SECOND)];

fn program(member: MemberId, version: usize) -> Config {
    let (supports, offers) = VERSIONS[version];
    Config { supports, offers, ..config(member) }
}

/// Three members and their expected contents.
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

    /// Writes through every running member, to exercise forwarding.
    async fn write(&mut self) {
        for store in self.cluster.stores.values() {
            for _ in 0..4 {
                self.count += 1;
                let (key, value) = (format!("/k/{:02}", self.count % 20), self.count.to_string());
                // The byte limit needs the level 2 encoding.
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

    /// Orders the members with the leader first or last.
    async fn order(&self, leader_first: bool) -> Vec<MemberId> {
        let leader = self.cluster.leader().await.status().member;
        let mut order: Vec<_> = self.cluster.stores.keys().copied().collect();
        order.sort_by_key(|id| (*id == leader) != leader_first);
        order
    }

    /// Restarts one member as another version while the others keep serving.
    async fn restart_as(&mut self, member: MemberId, version: usize) {
        let leader = self.cluster.leader().await;
        if leader.status().member == member {
            let mut others = self.cluster.stores.keys().copied();
            let heir = others.rfind(|id| *id != member).unwrap();
            leader.transfer_leadership(heir).await.unwrap();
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

/// Rolls all members forward, back by two versions, and forward again.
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
async fn rolling_upgrade_and_rollback_with_leader_first() {
    versions_take_turns(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_and_rollback_with_leader_last() {
    versions_take_turns(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_old_version_rejects_store_and_leaves_it_intact() {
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
