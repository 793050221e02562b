//! A single-threaded cluster on virtual time: the API pipeline, all controllers, and pods that start at once.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use futures::executor::block_on;
use futures::future::{BoxFuture, LocalBoxFuture, pending, poll_fn, ready};
use podium_api::authorization::{Attributes, Authorizer, Decision, Subject};
use podium_api::host_traits::Clock;
use podium_api::pipeline::{Config, DeleteOptions, ReadOptions, WriteOptions};
use podium_api::{Pipeline, Resource, Status, Target, User};
use podium_controllers::Settings;
use podium_leader::{ControllerManager, LeaderEnv};
use podium_store::{EphemeralStore, Operation, StoreHandle, Transaction, TransactionId, View};
use podium_types::kind::resources::{ENDPOINT_SLICES, PODS};
use podium_types::kinds::autoscaling::metric_query::{MetricQuery, MetricResult, MetricSample};
use podium_types::kinds::metrics::summary::Summary;
use podium_types::{GroupResource, Now, ObjectKey, object, time};
use serde_json::{Value, json};

use super::kubelet::RunningPod;
use crate::SequentialIds;

/// The number of polls after which a leader that is still busy counts as looping. It is polled about once per batch of
/// events.
const MAX_POLLS: usize = 3000;

/// The monotonic and wall clock readings at the time `monotonic` after the start of the test.
pub(super) fn time_at(monotonic: Duration) -> Now {
    Now { monotonic, wall: time::parse_time("2026-11-21T10:00:00Z").expect("a time") + monotonic }
}

/// Returns the API's response, and fails the test on an internal error. A rejection is a valid response to an extreme
/// value.
fn checked<T>(answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    block_on(answer).inspect_err(|status| assert!(status.code < 500, "{}", status.message))
}

/// The clock, the metrics, the authorizer and the waker of the leader.
#[derive(Default)]
struct Environment {
    seconds: Arc<AtomicU64>,
    woken: AtomicBool,
    /// The pods that controllers have tried to create since the cluster was last idle.
    pod_creations: AtomicU64,
    pods: Mutex<Vec<Value>>,
}

impl Clock for Environment {
    fn now(&self) -> Now {
        time_at(Duration::from_secs(self.seconds.load(Ordering::Relaxed)))
    }
}

/// Allows every request except a controller's pod creations beyond a small burst. The quota would reject those too, but
/// only after the whole cost of admission.
impl Authorizer for Environment {
    fn authorize<'a>(&'a self, request: Attributes<'a>, _: View) -> BoxFuture<'a, Decision> {
        let is_pod = matches!(request.subject, Subject::Object { resource, subresource: "", .. } if resource.names == PODS);
        let counts = is_pod && request.verb == "create" && request.user.name.contains("controller");
        let is_burst = counts && self.pod_creations.fetch_add(1, Ordering::Relaxed) >= 8;
        ready(if is_burst { Decision::Deny(String::new()) } else { Decision::Allow }).boxed()
    }
}

impl Wake for Environment {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::Relaxed);
    }
}

impl LeaderEnv for Environment {
    /// Needs no waker, because the leader is polled whenever the clock moves.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        let (due, seconds) = (self.now().monotonic.saturating_add(span), Arc::clone(&self.seconds));
        let is_due = move || Duration::from_secs(seconds.load(Ordering::Relaxed)) >= due;
        poll_fn(move |_| if is_due() { Poll::Ready(()) } else { Poll::Pending }).boxed()
    }

    fn servers(&self) -> Vec<IpAddr> {
        vec![[192, 0, 2, 1].into()]
    }

    fn servers_other_than(&self, _: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        pending().boxed()
    }

    /// Nodes report the largest usage that fits the message.
    fn measure(&self, _: &str) -> BoxFuture<'static, Option<Summary>> {
        let cpu = json!({"time": self.now().time(), "usageNanoCores": u64::MAX});
        let memory = json!({"time": self.now().time(), "workingSetBytes": u64::MAX});
        let containers = json!([{"name": "main", "cpu": cpu, "memory": memory}]);
        let stats =
            |pod| json!({"podRef": pod, "cpu": cpu, "memory": memory, "containers": containers});
        let pods = self.pods.lock().expect("one thread").clone();
        let pods: Vec<_> = pods.into_iter().map(stats).collect();
        let summary = json!({"node": {"cpu": cpu, "memory": memory}, "pods": pods});
        ready(Some(serde_json::from_value(summary).expect("a summary"))).boxed()
    }

    fn read_metric(&self, _: &str, _: &MetricQuery) -> BoxFuture<'static, MetricResult> {
        let reading = |pod: &Value| MetricSample {
            object_name: pod["name"].as_str().expect("a name").to_owned(),
            value_milli: i64::MAX,
        };
        ready(Ok(self.pods.lock().expect("one thread").iter().map(reading).collect())).boxed()
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        panic!("the API accepted {key}, but the controllers cannot read it: {reason}");
    }

    fn at_rest(&self, _: bool) {}
}

/// An object in one of the versions in which it is served.
#[derive(Clone)]
pub(super) struct Handle {
    pub(super) resource: Arc<Resource>,
    pub(super) name: String,
}

impl Handle {
    fn collection(&self) -> Target<'_> {
        let namespace = if self.resource.namespaced() { "default" } else { "" };
        Target::collection(Arc::clone(&self.resource), namespace)
    }

    /// The subresource, or the object itself if the kind has no such subresource.
    fn target(&self, subresource: &str) -> Target<'_> {
        let subresource = self.resource.subresource(subresource).cloned();
        Target { name: &self.name, subresource, ..self.collection() }
    }
}

/// The contents of the store at one revision.
pub(super) struct Snapshot(View);

impl podium_diagnostics::ClusterState for Snapshot {
    fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.get(key).map(|record| &*record.value)
    }

    fn ingress_problem(
        &self,
        _: &str,
        _: &str,
    ) -> Option<(podium_types::problem::IngressProblem, &str)> {
        None
    }

    fn under(&self, prefix: &str, most: usize) -> Vec<&[u8]> {
        self.0.range(prefix).take(most).filter_map(|record| self.get(&record.key)).collect()
    }
}

impl podium_gateway_routes::Cluster for Snapshot {
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value> {
        let prefix = ObjectKey::prefix(resource, namespace);
        self.0.range(&prefix).map(|it| serde_json::from_slice(&it.value).expect("JSON")).collect()
    }

    fn get(&self, key: &ObjectKey) -> Option<Value> {
        serde_json::from_slice(&self.0.get(&key.storage_key())?.value).ok()
    }

    fn list_custom_resources(&self) -> Vec<GroupResource> {
        let definitions =
            self.list(&podium_types::kind::resources::CUSTOM_RESOURCE_DEFINITIONS, None);
        let names = definitions.iter().map(podium_types::object::name);
        names.filter_map(podium_types::gateway::parse_definition_name).collect()
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Value> {
        self.list(&ENDPOINT_SLICES, Some(&service.namespace))
    }
}

pub(super) struct Cluster {
    pub(super) pipeline: Pipeline,
    environment: Arc<Environment>,
    leader: LocalBoxFuture<'static, ()>,
    /// The revision at which the node last saw each pod.
    seen: BTreeMap<Arc<str>, u64>,
}

impl Cluster {
    /// Starts a leader on an empty store, or on a copy of another cluster's store and clock.
    pub(super) fn start(original: Option<&Self>) -> Self {
        let store: Arc<dyn StoreHandle> = Arc::new(EphemeralStore::default());
        let (environment, ids) = (Arc::new(Environment::default()), SequentialIds::default());
        let id = TransactionId(0);
        let first = if let Some(original) = original {
            let view = original.snapshot().0;
            environment
                .seconds
                .store(original.pipeline.now().monotonic.as_secs(), Ordering::Relaxed);
            // A copy must not repeat the UIDs and names of the original.
            ids.0.store((view.len() as u64) << 32, Ordering::Relaxed);
            let puts = view
                .range("")
                .map(|it| Operation::Put { key: it.key.clone(), value: it.value.clone() });
            Transaction { id, guards: Vec::new(), operations: puts.collect() }
        } else {
            podium_api::authentication::tokens::initial_keys(id).expect("a token signing key")
        };
        block_on(store.submit(first)).expect("stored");
        let pipeline = Pipeline::new(
            Arc::clone(&store),
            environment.clone(),
            Arc::new(ids),
            Config::default(),
        )
        .with_authorizer(environment.clone());
        let settings = Settings::default();
        let leading = ControllerManager {
            store,
            pipeline: pipeline.clone(),
            settings,
            port: 6443,
            voter_manager: None,
        };
        let leader = podium_leader::run(leading, environment.clone()).map(|_| ()).boxed_local();
        let mut cluster = Self { pipeline, environment, leader, seen: BTreeMap::new() };
        cluster.settle();
        cluster
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot(self.pipeline.store().local())
    }

    pub(super) fn list(&self, resource: &GroupResource) -> Vec<Value> {
        podium_gateway_routes::Cluster::list(&self.snapshot(), resource, None)
    }

    pub(super) fn handle(&self, object: &Value) -> Handle {
        let resources = self.pipeline.resources();
        let resource = resources.all().find(|it| {
            object["kind"] == *it.kind.name && object["apiVersion"] == it.kind.api_version()
        });
        let resource = Arc::clone(resource.unwrap_or_else(|| panic!("not served: {object}")));
        Handle { resource, name: object::name(object).to_owned() }
    }

    /// Reads an object without its resourceVersion and managedFields.
    pub(super) fn get(&self, handle: &Handle, subresource: &str) -> Option<Value> {
        let (target, options) = (handle.target(subresource), ReadOptions::default());
        let mut object =
            checked(self.pipeline.get(&User::admin(), &target, &options)).ok()?.value();
        object::set_resource_version(&mut object, None);
        object::set_metadata(&mut object, "managedFields", None);
        Some(object)
    }

    pub(super) fn create(&self, object: &Value, dry_run: bool) -> Result<Value, Status> {
        self.post(&self.handle(object).collection(), object, dry_run)
    }

    pub(super) fn create_subresource(
        &self,
        handle: &Handle,
        subresource: &str,
        body: &Value,
    ) -> Result<Value, Status> {
        self.post(&handle.target(subresource), body, false)
    }

    fn post(&self, target: &Target<'_>, body: &Value, dry_run: bool) -> Result<Value, Status> {
        let options = WriteOptions { dry_run, ..WriteOptions::default() };
        checked(self.pipeline.create(&User::admin(), target, body.clone().into(), &options))
            .map(|it| it.object)
    }

    /// Replaces an object or a subresource, and returns whether that changed the store.
    pub(super) fn update(
        &self,
        handle: &Handle,
        subresource: &str,
        mut body: Value,
    ) -> Result<bool, Status> {
        let (target, view) = (handle.target(subresource), self.snapshot().0);
        let key = ObjectKey::new(
            handle.resource.storage_resource().clone(),
            target.namespace,
            target.name,
        );
        let revision = view.get(&key.storage_key()).map(|record| record.mod_revision.0);
        object::set_resource_version(&mut body, revision);
        checked(self.pipeline.update(
            &User::admin(),
            &target,
            body.into(),
            &WriteOptions::default(),
        ))?;
        Ok(self.snapshot().0.revision() != view.revision())
    }

    pub(super) fn delete(&self, handle: &Handle, grace_period_seconds: Option<i64>) {
        let options = DeleteOptions { grace_period_seconds, ..DeleteOptions::default() };
        // A controller may have deleted it already.
        let _ = checked(self.pipeline.delete(&User::admin(), &handle.target(""), &options));
    }

    /// Moves the clock, and runs what becomes due.
    pub(super) fn advance(&mut self, seconds: u64) {
        self.environment.seconds.fetch_add(seconds, Ordering::Relaxed);
        self.settle();
    }

    /// Runs the controllers and the node until nothing changes.
    pub(super) fn settle(&mut self) {
        self.environment.pod_creations.store(0, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&self.environment));
        for _ in 0..MAX_POLLS {
            assert!(self.leader.poll_unpin(&mut Context::from_waker(&waker)).is_pending());
            if !self.environment.woken.load(Ordering::Relaxed) {
                self.sync_pods();
            }
            if !self.environment.woken.swap(false, Ordering::Relaxed) {
                return;
            }
        }
        let view = self.snapshot().0;
        let last = view.range("").max_by_key(|record| record.mod_revision).expect("a record");
        panic!("the controllers never come to rest; the last write was to {}", last.key);
    }

    /// Starts the pods that are new on a node, and confirms the deletion of those that a controller owns.
    fn sync_pods(&mut self) {
        for record in self.snapshot().0.range(&ObjectKey::prefix(&PODS, None)) {
            let before = self.seen.insert(record.key.clone(), record.mod_revision.0);
            if before == Some(record.mod_revision.0) {
                continue;
            }
            let pod: Value = serde_json::from_slice(&record.value).expect("JSON");
            if before.is_none() {
                let reference = json!({"name": object::name(&pod), "namespace": "default", "uid": object::uid(&pod)});
                self.environment.pods.lock().expect("one thread").push(reference);
            }
            if object::deletion_timestamp(&pod).is_some() {
                if object::controller_of(&pod).is_some() {
                    self.delete(&self.handle(&pod), Some(0));
                }
            } else if pod["spec"]["nodeName"].is_string() && pod["status"]["startTime"].is_null() {
                self.run_pod(pod, None);
            }
        }
    }

    /// Lets the containers of Jobs exit, alternately with a failure and with success.
    pub(super) fn finish_job_pods(&mut self) {
        let pods = self.list(&PODS).into_iter().filter(|pod| {
            pod["spec"]["restartPolicy"] == "Never" && pod["status"]["phase"] == "Running"
        });
        pods.zip([1, 0].into_iter().cycle()).for_each(|(pod, code)| self.run_pod(pod, Some(code)));
        self.settle();
    }

    fn run_pod(&self, mut pod: Value, exit_code: Option<i32>) {
        pod["status"] = json!({});
        let mut running = RunningPod::start(&pod, self.pipeline.now());
        if let Some(code) = exit_code {
            running.exit(code, self.pipeline.now());
        }
        pod["status"] = json!(running.status);
        self.update(&self.handle(&pod), "status", pod).expect("the API accepts the node's status");
    }

    /// Computes all that is derived from an object on reading: its table row, `podium why`, and the gateway's routes.
    pub(super) fn inspect(&self, handle: &Handle) {
        let (state, now) = (self.snapshot(), self.pipeline.now().wall);
        if let Some(object) = self.get(handle, "") {
            assert!(!handle.resource.cells(&object, now).is_empty());
        }
        let look = podium_diagnostics::DiagnosisContext {
            state: &state,
            now,
            has_cluster_access: true,
            leaderless: None,
            store_is_full: false,
            store_percent: 0,
            store_bytes: 0,
            voters: None,
            pod_network: None,
        };
        drop(look.survey(""));
        if handle.resource.kind.group.ends_with("networking.k8s.io") {
            let routes = podium_gateway_routes::translate(
                &state,
                &mut podium_gateway_routes::CertificateCache::default(),
            );
            drop(routes.statuses.plan(&state, now));
        }
    }
}
