//! Regression test for the API calls and store transactions per pod, from Deployment creation to Running.
//!
//! It is deterministic: one thread, sequential IDs and a frozen clock. The bounds equal the current counts; lower them after an
//! optimization.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::executor::LocalPool;
use futures::future::{BoxFuture, join_all, pending};
use futures::task::LocalSpawnExt as _;
use podium_api::Pipeline;
use podium_api::authorization::{Attributes, Authorizer, ClusterAuthorizer, Decision, Subject};
use podium_api::host_traits::{Clock, IdSource};
use podium_api::pipeline::Config;
use podium_controllers::Settings;
use podium_leader::{ControllerManager, LeaderEnv};
use podium_scale::client::Client;
use podium_scale::hollow::{self, Pod, Stage};
use podium_scale::workload::deploy;
use podium_store::{
    EphemeralStore, LeaderState, Outcome, Revision, Status, StoreError, StoreHandle, Transaction,
    View, Watch,
};
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey, Step};
use serde_json::Value;

const NODES: usize = 20;
const PODS: usize = 200;

/// The transaction budget: one per pod for its status; the leader batches creations, bindings and Events. The constant covers the
/// Deployment, its ReplicaSet, an Event, two patches and three statuses of each.
const TRANSACTIONS_MAX: usize = PODS + 22;

/// The API call budget. Each pod takes a create, a bind, two Events, and the node's read and status update.
const CALLS_MAX: usize = 6 * PODS + 11;

/// The heap allocations per pod, with a margin of a tenth.
const ALLOCATIONS_MAX: u64 = 2700;

/// Counts of API calls and store transactions.
#[derive(Debug, Default)]
struct Counts {
    /// The number of API calls, by verb and resource.
    calls: BTreeMap<String, usize>,
    transactions: usize,
}

type Shared = Arc<Mutex<Counts>>;

/// Authorizer that counts API calls.
struct CountingRules {
    rules: ClusterAuthorizer,
    counts: Shared,
}

impl Authorizer for CountingRules {
    fn authorize<'a>(&'a self, request: Attributes<'a>, state: View) -> BoxFuture<'a, Decision> {
        if let Subject::Object { resource, subresource, .. } = request.subject {
            let call = format!("{} {} {subresource}", request.verb, resource.names);
            *self.counts.lock().unwrap().calls.entry(call).or_default() += 1;
        }
        self.rules.authorize(request, state)
    }
}

/// Store that counts transactions and yields before each commit, as a real disk would.
struct CountingStore {
    store: EphemeralStore,
    counts: Shared,
}

impl StoreHandle for CountingStore {
    fn transact(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        self.transact_in(self.standing().term, transaction)
    }

    fn transact_in(
        &self,
        term: u64,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, StoreError>> {
        self.counts.lock().unwrap().transactions += 1;
        async move {
            next_turn().await;
            self.store.transact_in(term, transaction).await
        }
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

async fn next_turn() {
    let mut was_asked = false;
    poll_fn(|context| {
        if std::mem::replace(&mut was_asked, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Environment with a frozen clock and sequential IDs. Timers never fire.
#[derive(Default)]
struct FrozenTimeEnv(AtomicU64);

impl LeaderEnv for FrozenTimeEnv {
    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        pending().boxed()
    }

    fn servers(&self) -> Vec<IpAddr> {
        vec![IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))]
    }

    fn servers_other_than(&self, _: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        pending().boxed()
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        panic!("{key}: {reason}");
    }

    fn at_rest(&self, _: bool) {}
}

impl Clock for FrozenTimeEnv {
    fn now(&self) -> Now {
        Now { monotonic: Duration::from_secs(1), wall: "2026-01-01T00:00:00Z".parse().unwrap() }
    }
}

impl IdSource for FrozenTimeEnv {
    fn random(&self) -> u128 {
        // Spread the IDs so that their truncated forms differ too.
        let count = u128::from(self.0.fetch_add(1, Ordering::Relaxed) + 1);
        count.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
    }
}

struct Cluster {
    pool: LocalPool,
    pipeline: Pipeline,
    counts: Shared,
}

impl Cluster {
    /// Creates an idle cluster with its nodes.
    fn new() -> Self {
        let counts = Shared::default();
        let timeless = Arc::new(FrozenTimeEnv::default());
        let store = EphemeralStore::default();
        let store: Arc<dyn StoreHandle> =
            Arc::new(CountingStore { store, counts: Arc::clone(&counts) });
        let pipeline = Pipeline::new(
            Arc::clone(&store),
            timeless.clone(),
            timeless.clone(),
            Config::default(),
        )
        .with_authorizer(Arc::new(CountingRules {
            rules: ClusterAuthorizer::default(),
            counts: Arc::clone(&counts),
        }));
        let leading = ControllerManager {
            store,
            pipeline: pipeline.clone(),
            settings: Settings::default(),
            port: 6443,
            voter_manager: None,
        };
        let pool = LocalPool::new();
        let lead = async move { podium_leader::run(leading, timeless).await };
        pool.spawner().spawn_local(lead).expect("the pool is there");
        let mut cluster = Self { pool, pipeline, counts };
        cluster.pool.run_until_stalled();
        for index in 0..NODES {
            cluster.ask(Step::Create { resource: resources::NODES, object: hollow::node(index) });
        }
        cluster.pool.run_until_stalled();
        cluster
    }

    fn ask(&mut self, step: Step) {
        let admin = Client::admin(&self.pipeline);
        self.pool.run_until(admin.call(step)).expect("done");
    }

    fn pods(&self) -> Vec<(ObjectKey, Pod)> {
        let view = self.pipeline.store().local();
        let prefix = ObjectKey::prefix(&resources::PODS, None);
        let pods = view.range(&prefix).map(|record| {
            let pod = Pod::read(record).expect("a pod");
            (ObjectKey::parse(&record.key).expect("a key"), pod)
        });
        pods.collect()
    }

    /// Runs the leader, the nodes and the leader again.
    fn run(&mut self) {
        self.pool.run_until_stalled();
        let pods = self.pods();
        let reports = pods.iter().map(|(key, pod)| pod.sync(key, &self.pipeline));
        for reported in self.pool.run_until(join_all(reports)) {
            reported.expect("a node may say that its pod runs");
        }
        self.pool.run_until_stalled();
    }
}

#[test]
fn pod_startup_stays_within_operation_budget() {
    let mut cluster = Cluster::new();
    *cluster.counts.lock().unwrap() = Counts::default();
    cluster.ask(deploy("web", PODS, &Value::Null));
    let allocations = allocation_counter::measure(|| cluster.run()).count_total / PODS as u64;
    let running = cluster.pods().iter().filter(|(_, pod)| pod.stage == Stage::Running).count();
    assert_eq!(running, PODS);
    let counts = cluster.counts.lock().unwrap();
    let calls: usize = counts.calls.values().sum();
    // Seen when the test fails, and with --no-capture.
    println!("{counts:#?}");
    assert!(counts.transactions <= TRANSACTIONS_MAX, "the bound is {TRANSACTIONS_MAX}");
    assert!(calls <= CALLS_MAX, "{calls} calls; the bound is {CALLS_MAX}");
    assert!(
        allocations <= ALLOCATIONS_MAX,
        "{allocations} allocations per pod; the bound is {ALLOCATIONS_MAX}"
    );
}
