//! An in-memory cluster of one machine, and of the dead ones that it has replaced. The content of a volume is one number.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use podium_api::host_traits::{Clock, IdSource};
use podium_api::pipeline::{Config, TrashTimers, WriteOptions};
use podium_api::{Pipeline, Status, User, step_executor};
use podium_controllers::driver::{Action, Driver, Input};
use podium_controllers::pod::{Phase, Pod};
use podium_controllers::{Settings, controllers};
use podium_restore::{Objects, Reference, Request};
use podium_store::{EphemeralStore, Watch};
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase};
use podium_types::{Now, ObjectKey, Propagation, Step, object, storage};
use serde_json::{Value, json};

use crate::requests;

pub(crate) const CLAIM: &str = "PersistentVolumeClaim";
pub(crate) const EMPTY: u64 = 0;
pub(crate) const HALF_COPIED: u64 = u64::MAX;
const BASE: &str = "
- {apiVersion: v1, kind: Namespace, metadata: {name: kube-system, annotations: {podium.dev/trash-retention: 24h}}}
- {apiVersion: v1, kind: Namespace, metadata: {name: default}}
- {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: local.podium.dev}, spec: {attachRequired: false}}
- {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: local}, provisioner: local.podium.dev, volumeBindingMode: WaitForFirstConsumer}
";
pub(crate) const CLAIMS: [&str; 2] = ["data-db-0", "wal-db-0"];
pub(crate) const APPLICATION: &str = "
- {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
- {apiVersion: v1, kind: Secret, metadata: {name: login, namespace: shop}, stringData: {password: first}}
- apiVersion: apps/v1
  kind: StatefulSet
  metadata: {name: db, namespace: shop}
  spec:
    selector: {matchLabels: {app: db}}
    persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}
    template: {metadata: {labels: {app: db}}, spec: {containers: [{name: db, image: db, envFrom: [{secretRef: {name: login}}]}]}}
    volumeClaimTemplates:
    - {metadata: {name: data}, spec: &size {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}}
    - {metadata: {name: wal}, spec: *size}
";

/// The time and the random numbers.
pub(crate) struct Host {
    seconds: AtomicU64,
    state: AtomicU64,
}

impl Clock for Host {
    fn now(&self) -> Now {
        let monotonic = Duration::from_secs(self.seconds.load(Ordering::Relaxed));
        Now { monotonic, wall: jiff::Timestamp::constant(1_800_000_000, 0) + monotonic }
    }
}

impl IdSource for Host {
    fn random(&self) -> u128 {
        let hash = blake3::hash(&self.state.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        u128::from_le_bytes(*hash.as_bytes().first_chunk().unwrap())
    }
}

pub(crate) struct Cluster {
    pub(crate) pipeline: Pipeline,
    pub(crate) host: Arc<Host>,
    leader: RefCell<(Driver, Watch, TrashTimers)>,
    /// The content of each volume, by handle.
    pub(crate) disks: RefCell<BTreeMap<String, u64>>,
    /// The contents that each pod found when it started, in the order of its claims' names.
    pub(crate) starts: RefCell<Vec<Vec<u64>>>,
    /// The number of the machine that runs.
    machine: Cell<u32>,
}

/// The store never waits, but the pipeline may yield.
pub(crate) fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = Box::pin(future);
    (0..100_000).find_map(|_| future.as_mut().now_or_never()).unwrap()
}

pub(crate) fn parse(manifests: &str) -> Vec<Value> {
    serde_saphyr::from_str(manifests).unwrap()
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        let host = Arc::new(Host { seconds: 0.into(), state: (seed << 32).into() });
        let config = Config { store_bytes: Some(1 << 30), ..Config::default() };
        let pipeline =
            Pipeline::new(Arc::new(EphemeralStore::default()), host.clone(), host.clone(), config);
        let view = pipeline.store().local();
        let watch = pipeline.store().watch("/registry/", view.revision()).unwrap();
        let driver =
            Driver::new(controllers(&Settings::default()), podium_leader::build_cache(&view));
        let cluster = Self {
            pipeline,
            host,
            leader: (driver, watch, TrashTimers::default()).into(),
            disks: RefCell::default(),
            starts: RefCell::default(),
            machine: Cell::new(0),
        };
        parse(BASE).iter().for_each(|object| cluster.create(object).unwrap());
        cluster.add_machine();
        cluster.apply(APPLICATION);
        cluster
    }

    pub(crate) fn name_node(&self) -> String {
        format!("n{}", self.machine.get())
    }

    fn add_machine(&self) {
        self.machine.update(|number| number + 1);
        let name = self.name_node();
        let manifests = format!(
            "[{{apiVersion: v1, kind: Node, metadata: {{name: {name}, labels: {{kubernetes.io/hostname: {name}}}}},
               status: {{allocatable: {{cpu: '4', memory: 8Gi, pods: '110'}}, conditions: [{{type: Ready, status: 'True'}}]}}}},
              {{apiVersion: podium.dev/v1, kind: Machine, metadata: {{name: {name}}}}}]"
        );
        parse(&manifests).iter().for_each(|object| self.create(object).unwrap());
        let room = json!({"room": [{"disk": "state", "bytes": 1_u64 << 40}]});
        self.set_status(&ObjectKey::new(resources::MACHINES, "", name), &room);
    }

    /// The machine dies with its volumes, and stays listed. Another takes its place.
    pub(crate) fn lose_machine(&self) {
        let name = self.name_node();
        let unreachable = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
        self.set_status(&ObjectKey::new(resources::NODES, "", &name), &unreachable);
        self.patch("Node", &name, &json!({"spec": {"unschedulable": true}}));
        self.add_machine();
    }

    /// Whether the volume with this handle is on a dead machine.
    pub(crate) fn is_lost(&self, handle: &str) -> bool {
        self.get("Allotment", handle)["spec"]["nodeName"]
            .as_str()
            .is_some_and(|name| name != self.name_node())
    }

    pub(crate) fn pick(&self, count: usize) -> usize {
        (self.host.random() % count as u128) as usize
    }

    pub(crate) fn create(&self, object: &Value) -> Result<(), Status> {
        let target = requests::find_target(
            &self.pipeline,
            Reference { name: "", ..Reference::from_object(object) },
        )?;
        finish(self.pipeline.create(
            &User::admin(),
            &target,
            object.clone().into(),
            &WriteOptions::default(),
        ))
        .map(drop)
    }

    pub(crate) fn apply(&self, manifests: &str) {
        for object in parse(manifests) {
            self.create(&object).unwrap();
            self.run_controllers();
        }
        self.settle();
    }

    pub(crate) fn advance_clock(&self, seconds: u64) {
        self.host.seconds.fetch_add(seconds, Ordering::Relaxed);
    }

    /// Returns an object of the namespace `shop`, or null.
    pub(crate) fn get(&self, kind: &str, name: &str) -> Value {
        self.send(Request::Get(Reference::core(kind, "shop", name)))
    }

    pub(crate) fn patch(&self, kind: &str, name: &str, patch: &Value) -> Value {
        self.send(Request::Patch(Reference::core(kind, "shop", name), patch))
    }

    pub(crate) fn delete(&self, kind: &str, name: &str) {
        self.send(Request::Delete {
            object: &self.get(kind, name),
            propagation: Propagation::Background,
            entry: None,
        });
    }

    pub(crate) fn send(&self, request: Request<'_>) -> Value {
        finish(requests::send(&self.pipeline, request)).unwrap_or_default()
    }

    pub(crate) fn list_all(&self) -> Objects {
        let view = self.pipeline.store().local();
        view.range("/registry/")
            .map(|record| {
                (
                    ObjectKey::parse(&record.key).unwrap(),
                    serde_json::from_slice(&record.value).unwrap(),
                )
            })
            .collect()
    }

    pub(crate) fn find_handle(&self, claim: &Value) -> Option<String> {
        let volume = self.get("PersistentVolume", claim["spec"]["volumeName"].as_str()?);
        storage::is_bound_to(&volume, claim)
            .then(|| volume["spec"]["csi"]["volumeHandle"].as_str().unwrap_or_default().to_owned())
    }

    pub(crate) fn read(&self, claim: &str) -> Option<u64> {
        self.disks.borrow().get(&self.find_handle(&self.get(CLAIM, claim))?).copied()
    }

    pub(crate) fn is_running(&self) -> bool {
        let pod = self.get("Pod", "db-0");
        pod["status"]["phase"] == "Running" && pod["spec"]["nodeName"] == self.name_node()
    }

    /// Makes the database write to its volumes, and returns their handles.
    pub(crate) fn write(&self, content: u64) -> [String; 2] {
        assert!(self.is_running(), "{}", self.get("Pod", "db-0"));
        let handles = CLAIMS.map(|claim| self.find_handle(&self.get(CLAIM, claim)).unwrap());
        self.disks.borrow_mut().extend(handles.clone().map(|handle| (handle, content)));
        handles
    }

    pub(crate) fn set_status(&self, key: &ObjectKey, status: &Value) {
        self.call(Step::Patch {
            key: key.clone(),
            subresource: Some("status"),
            patch: json!({"status": status}),
        });
    }

    fn call(&self, step: Step) {
        finish(step_executor::execute_step(&self.pipeline, &User::system("controller:test"), step))
            .unwrap();
    }

    /// Lets time pass until nothing has changed for longer than a namespace keeps its contents.
    pub(crate) fn settle(&self) {
        let mut quiet_seconds = 0;
        for _ in 0..300 {
            let revision = self.pipeline.store().local().revision();
            self.tick();
            quiet_seconds = if self.pipeline.store().local().revision() == revision {
                quiet_seconds + 1
            } else {
                0
            };
            if quiet_seconds > 6 {
                return finish(self.pipeline.sweep_trash(&mut self.leader.borrow_mut().2)).unwrap();
            }
        }
        panic!("the cluster does not settle");
    }

    pub(crate) fn tick(&self) {
        self.host.seconds.fetch_add(1, Ordering::Relaxed);
        self.run_controllers();
        self.run_node();
    }

    fn run_controllers(&self) {
        let (driver, watch, _) = &mut *self.leader.borrow_mut();
        let now = self.pipeline.now();
        let mut actions = VecDeque::new();
        loop {
            let events = std::iter::from_fn(|| watch.next().now_or_never())
                .filter_map(|event| podium_leader::to_object_event(&event.unwrap()))
                .collect();
            let revision = self.pipeline.store().local().revision().0;
            actions.extend(driver.step(now, Input::Observed { events, through: revision }));
            let input = match actions.pop_front() {
                Some(Action::Run { run, controller, calls, .. }) => {
                    let user = User::system(&format!("controller:{controller}"));
                    Input::Finished {
                        run,
                        results: finish(podium_leader::execute_calls(&self.pipeline, &user, calls)),
                    }
                }
                Some(Action::Fence { run }) => Input::Fenced { run, revision },
                Some(_) => continue,
                None if driver.next_wake() == Some(Duration::ZERO) => continue,
                None => return,
            };
            actions.extend(driver.step(now, input));
        }
    }

    fn run_node(&self) {
        let leader = self.leader.borrow();
        let cache = leader.0.cache();
        let node = self.name_node();
        for (key, allotment) in cache.all::<Allotment>().filter(|(_, it)| it.spec.node_name == node)
        {
            if allotment.spec.erase && allotment.status.phase != Some(AllotmentPhase::Erased) {
                self.disks.borrow_mut().remove(&key.name);
                self.set_status(key, &json!({"phase": "Erased"}));
            } else if allotment.status.phase.is_none() {
                self.disks.borrow_mut().entry(key.name.clone()).or_insert(EMPTY);
                self.set_status(key, &json!({"phase": "Ready", "bytes": allotment.spec.bytes}));
            }
        }
        for (key, pod) in cache.all::<Pod>().filter(|(_, pod)| *pod.node == node) {
            if pod.terminating() {
                self.call(pod.remove());
            } else if pod.phase == Phase::Pending {
                let read = |name: &str| {
                    self.disks
                        .borrow()
                        .get(&self.find_handle(&self.send(Request::Get(Reference::core(
                            CLAIM,
                            &key.namespace,
                            name,
                        ))))?)
                        .copied()
                };
                let mut names: Vec<&str> =
                    pod.spec.claims.iter().map(|claim| &*claim.name).collect();
                names.sort_unstable();
                let Some(contents) = names.into_iter().map(read).collect::<Option<Vec<u64>>>()
                else {
                    continue;
                };
                assert!(
                    !contents.contains(&HALF_COPIED),
                    "rule 1: a pod starts on a half-copied volume"
                );
                self.starts.borrow_mut().push(contents);
                self.set_status(key, &json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": self.pipeline.now().time()}]}));
            }
        }
    }

    /// Creates what is missing of the application, as a GitOps tool does.
    pub(crate) fn heal(&self) {
        for object in parse(APPLICATION).iter().filter(|object| {
            self.get(Reference::from_object(object).kind, object::name(object)).is_null()
        }) {
            let result = self.create(object);
            assert!(result.as_ref().err().is_none_or(|status| status.code == 403), "{result:?}");
        }
    }
}
