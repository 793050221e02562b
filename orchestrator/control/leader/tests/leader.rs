//! Controller manager tests: the leader is event-driven, never polls, and writes only in its own term.

use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::executor::block_on;
use futures::future::{BoxFuture, Either, pending, select};
use podium_api::host_traits::{Clock, IdSource, SystemClock};
use podium_api::pipeline::{Config, WriteOptions};
use podium_api::{Pipeline, User};
use podium_controllers::Settings;
use podium_leader::{ControllerManager, LeaderEnv};
use podium_store::{EphemeralStore, Revision, StoreHandle};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::{Value, json};

#[path = "leader/extenders.rs"]
mod extenders;
#[path = "leader/extreme_values.rs"]
mod extreme_values;
#[path = "leader/panics.rs"]
mod panics;
#[path = "leader/webhooks.rs"]
mod webhooks;

/// An environment whose timers never fire.
struct FrozenTimeEnv;

impl LeaderEnv for FrozenTimeEnv {
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }

    fn servers(&self) -> Vec<IpAddr> {
        vec![IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))]
    }

    fn servers_other_than(&self, _: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        panic!("{key}: {reason}");
    }

    fn at_rest(&self, _: bool) {}
}

#[derive(Default)]
struct SequentialIds(AtomicU64);

impl IdSource for SequentialIds {
    fn random(&self) -> u128 {
        // Spread the values, so that truncated IDs differ too.
        let count = u128::from(self.0.fetch_add(1, Ordering::Relaxed) + 1);
        count.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
    }
}

fn pipeline(store: &Arc<dyn StoreHandle>) -> Pipeline {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
    Pipeline::new(Arc::clone(store), clock, Arc::new(SequentialIds::default()), Config::default())
}

/// Runs the leader until the given future completes.
fn lead_during<T>(pipeline: &Pipeline, story: impl Future<Output = T>) -> T {
    lead_with(Settings::default(), pipeline, story)
}

fn lead_with<T>(settings: Settings, pipeline: &Pipeline, story: impl Future<Output = T>) -> T {
    let leading = ControllerManager {
        store: Arc::clone(pipeline.store()),
        pipeline: pipeline.clone(),
        settings,
        port: 6443,
        voter_manager: None,
    };
    let led = podium_leader::run(leading, Arc::new(FrozenTimeEnv));
    match block_on(select(pin!(led), pin!(story))) {
        Either::Left((never, _)) => never,
        Either::Right((told, _)) => told,
    }
}

/// Waits until `count` distinct objects have been written under a prefix.
async fn put_under(store: &Arc<dyn StoreHandle>, prefix: &str, count: usize) {
    let mut watch = store.watch(prefix, Revision::ZERO).expect("the whole history is there");
    let mut seen = std::collections::BTreeSet::new();
    while seen.len() < count {
        let event = watch.next().await.expect("an event");
        if event.record.is_some() {
            seen.insert(event.key.clone());
        }
    }
}

async fn create(pipeline: &Pipeline, object: Value) {
    let target = pipeline.collection(&resources::DEPLOYMENTS, "default").expect("served");
    pipeline
        .create(&User::admin(), &target, object.into(), &WriteOptions::default())
        .await
        .expect("created");
}

#[test]
fn deployment_creates_pods_without_timers() {
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    let users = pipeline(&store);
    lead_during(&users, async {
        put_under(&store, "/registry/core/namespaces/_/default", 1).await;
        let labels = json!({"app": "web"});
        let pod = json!({"containers": [{"name": "web", "image": "web"}]});
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        let spec =
            json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template});
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec,
        });
        create(&users, object).await;
        put_under(&store, "/registry/core/pods/default/", 3).await;
    });
}

#[test]
fn write_for_another_term_is_rejected() {
    let store = EphemeralStore::default();
    let term = store.standing().term;
    let transaction = |id| podium_store::Transaction {
        id: podium_store::TransactionId(id),
        guards: Vec::new(),
        operations: Vec::new(),
    };
    block_on(store.transact_in(term, transaction(1))).expect("the term is this one");
    let refused = block_on(store.transact_in(term + 1, transaction(2)));
    assert!(
        matches!(refused, Err(podium_store::StoreError::NotLeader { .. })),
        "{refused:?} in term {term}"
    );
}

#[test]
fn cloud_default_for_eviction_delay_applies_only_to_a_new_cluster() {
    // Each term: whether the leader is on a cloud, its config, and the stored delay.
    let created_on_cloud =
        [(true, None, Some("60")), (false, None, Some("60")), (true, Some(9), Some("9"))];
    let existing = [(false, None, None), (true, None, None), (false, Some(90), Some("90"))];
    for terms in [created_on_cloud, existing] {
        let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
        let pipeline = pipeline(&store);
        for (term, (on_cloud, eviction_seconds, expected)) in terms.into_iter().enumerate() {
            let leader = format!("n{term}");
            let settings = Settings { leader, on_cloud, eviction_seconds, ..Settings::default() };
            let leases = ObjectKey::prefix(&resources::LEASES, None);
            let mut leases = store.watch(&leases, store.local().revision()).expect("a watch");
            lead_with(settings, &pipeline, leases.next()).expect("the leader's Lease");
            let (state, key) = (store.local(), ObjectKey::of_namespace("kube-system"));
            let system = &state.get(&key.storage_key()).expect("the namespace").value;
            let system: Value = serde_json::from_slice(system).expect("JSON");
            let stored = &system["metadata"]["annotations"]["podium.dev/node-eviction-seconds"];
            assert_eq!(stored.as_str(), expected, "term {term}");
            let defaults = &system["metadata"]["annotations"]["podium.dev/node-eviction-defaults"];
            assert_eq!(defaults, if terms[0].0 { "cloud" } else { "standard" });
        }
    }
}

#[test]
fn new_cluster_gets_a_trash_even_if_kube_system_was_created_first() {
    let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
    let pipeline = pipeline(&store);
    let object = serde_json::json!({"metadata": {"name": "kube-system"}});
    let step = podium_types::Step::Create { resource: resources::NAMESPACES, object };
    block_on(podium_api::step_executor::execute_step(&pipeline, &podium_api::User::admin(), step))
        .expect("created");
    let mut leases = store
        .watch(&ObjectKey::prefix(&resources::LEASES, None), store.local().revision())
        .expect("a watch");
    lead_with(
        Settings { leader: "n1".to_owned(), ..Settings::default() },
        &pipeline,
        leases.next(),
    )
    .expect("the leader's Lease");
    assert_eq!(block_on(pipeline.list_trash()).expect("a list")["retentionSeconds"], 86_400);
}
