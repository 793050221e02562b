//! Benchmark of the controller driver's per-pod cost at different cluster sizes.
//!
//! `cargo run --release -p podium-controllers --example costs [nodes]...` prints the time spent in [`Driver::step`], including all events
//! and API responses. The API server, store and nodes are fakes and are not timed. Nothing is asserted.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use podium_controllers::driver::{Action, Call, CallResult, Driver, Input, RunId};
use podium_controllers::machines::node_health::{Heartbeat, NodeHealth, Timings};
use podium_controllers::{Cache, ObjectEvent, Settings, controllers};
use podium_types::kind::resources;
use podium_types::{Now, ObjectKey, Step, object};
use serde_json::{Value, json};

/// The driver with a fake API server, store and nodes.
struct Harness {
    driver: Driver,
    now: Now,
    objects: BTreeMap<ObjectKey, Value>,
    events: Vec<ObjectEvent>,
    revision: u64,
    runs: VecDeque<(RunId, Vec<Call>)>,
    /// Pods that are bound but not yet running.
    starting: Vec<ObjectKey>,
    spent: Duration,
    longest: Duration,
}

impl Harness {
    fn new(nodes: usize) -> Self {
        let wall = "2026-11-21T10:34:26Z".parse().expect("a time");
        let now = Now { monotonic: Duration::from_secs(1000), wall };
        let mut rig = Self {
            driver: Driver::new(controllers(&Settings::default()), Cache::new()),
            now,
            objects: BTreeMap::new(),
            events: Vec::new(),
            revision: 0,
            runs: VecDeque::new(),
            starting: Vec::new(),
            spent: Duration::ZERO,
            longest: Duration::ZERO,
        };
        let spec = json!({"finalizers": ["kubernetes"]});
        rig.create("v1", "Namespace", resources::NAMESPACES, "default", &json!({"spec": spec}));
        for index in 0..nodes {
            let name = format!("node-{index:05}");
            let labels = json!({
                "kubernetes.io/hostname": name, "tenth": (index % 10).to_string(),
                "topology.kubernetes.io/zone": format!("zone-{}", index % 10),
            });
            let room = json!({"cpu": "32", "memory": "64Gi", "pods": "110"});
            let ready = json!([{"type": "Ready", "status": "True"}]);
            let status = json!({"allocatable": room, "capacity": room, "conditions": ready});
            let node = json!({"metadata": {"labels": labels}, "status": status});
            rig.create("v1", "Node", resources::NODES, &name, &node);
        }
        rig.settle();
        rig
    }

    fn create(
        &mut self,
        api: &str,
        kind: &str,
        resource: podium_types::GroupResource,
        name: &str,
        rest: &Value,
    ) {
        let mut object = json!({"apiVersion": api, "kind": kind, "metadata": {"name": name}});
        if api == "apps/v1" {
            object["metadata"]["namespace"] = json!("default");
        }
        merge(&mut object, rest);
        self.call(&Step::Create { resource, object });
    }

    fn write(&mut self, key: ObjectKey, object: Value) {
        self.revision += 1;
        let text = object.to_string();
        self.events.push(ObjectEvent::put(key.clone(), self.revision, text.as_bytes()));
        self.objects.insert(key, object);
    }

    fn call(&mut self, step: &Step) -> CallResult {
        match step {
            Step::Create { resource, object } => {
                let mut object = object.clone();
                object["metadata"]["uid"] = json!(format!("{:036}", self.revision));
                object["metadata"]["creationTimestamp"] = json!(self.now.time());
                object["metadata"]["generation"] = json!(1);
                self.write(object::key_of(resource.clone(), &object), object);
            }
            Step::Update { key, object, .. } => self.write(key.clone(), object.clone()),
            Step::Patch { key, patch, .. } => {
                let Some(mut object) = self.objects.get(key).cloned() else {
                    return CallResult::Refused { message: "gone".to_owned(), is_not_found: true };
                };
                merge(&mut object, patch);
                self.write(key.clone(), object);
            }
            Step::Delete { key, .. } | Step::Evict { pod: key, .. } => {
                self.objects.remove(key);
                self.revision += 1;
                self.events.push(ObjectEvent::delete(key.clone(), self.revision));
            }
            Step::Bind { pods } => {
                for binding in pods {
                    let mut pod = self.objects[&binding.pod].clone();
                    pod["spec"]["nodeName"] = json!(binding.node);
                    self.write(binding.pod.clone(), pod);
                    self.starting.push(binding.pod.clone());
                }
            }
        }
        CallResult::Done { revision: self.revision }
    }

    fn step(&mut self, input: Input) {
        let begun = Instant::now();
        let actions = self.driver.step(self.now, input);
        self.spent += begun.elapsed();
        self.longest = self.longest.max(begun.elapsed());
        for action in actions {
            match action {
                Action::Run { run, calls, .. } => self.runs.push_back((run, calls)),
                Action::Report(steps) => steps.iter().for_each(|step| drop(self.call(step))),
                Action::Measure(_) | Action::FetchMetrics(_) => {
                    unreachable!("there are no autoscalers")
                }
                Action::SelectDevices(_) => unreachable!("there are no devices"),
                Action::Consult(_) => unreachable!("there are no extenders"),
                Action::Fence { run } => self.step(Input::Fenced { run, revision: self.revision }),
                Action::Unreadable { key, reason } => panic!("{key}: {reason}"),
            }
        }
    }

    /// Runs until the driver is idle. Pods start as soon as they are bound.
    fn settle(&mut self) {
        while !self.events.is_empty() || !self.runs.is_empty() || !self.driver.idle() {
            self.now.monotonic += Duration::from_millis(5);
            for (run, calls) in std::mem::take(&mut self.runs) {
                let results = calls.iter().map(|call| self.call(&call.step)).collect();
                self.step(Input::Finished { run, results });
            }
            // The leader's event batch size.
            let rest = self.events.split_off(self.events.len().min(512));
            let events = std::mem::replace(&mut self.events, rest);
            let through = self.events.first().map_or(self.revision, |next| next.revision - 1);
            self.step(Input::Observed { events, through });
            for key in std::mem::take(&mut self.starting) {
                let Some(mut pod) = self.objects.get(&key).cloned() else { continue };
                let time = self.now.time();
                let kinds = ["Initialized", "PodScheduled", "ContainersReady", "Ready"];
                let conditions = kinds.map(
                    |kind| json!({"type": kind, "status": "True", "lastTransitionTime": time}),
                );
                let container = json!({"name": "web", "ready": true, "restartCount": 0});
                pod["status"] = json!({
                    "phase": "Running", "podIP": "10.244.7.9", "podIPs": [{"ip": "10.244.7.9"}],
                    "conditions": conditions, "containerStatuses": [container],
                });
                self.write(key, pod);
            }
        }
    }

    /// Prints the cost per pod since the previous report.
    fn report(&mut self, what: &str, pods: usize) {
        self.settle();
        let each = self.spent.as_secs_f64() * 1e6 / f64::from(u32::try_from(pods).expect("few"));
        let longest = self.longest.as_secs_f64() * 1e3;
        println!("  {what:<44} {each:8.1} µs each, longest step {longest:6.1} ms");
        (self.spent, self.longest) = (Duration::ZERO, Duration::ZERO);
    }

    /// Creates a Service for the pods of a Deployment.
    fn publish(&mut self, name: &str) {
        let ports = json!([{"port": 80, "targetPort": 8080, "protocol": "TCP"}]);
        let spec = json!({"clusterIP": "10.96.0.7", "selector": {"app": name}, "ports": ports});
        let service = json!({"metadata": {"namespace": "default"}, "spec": spec});
        self.create("v1", "Service", resources::SERVICES, name, &service);
    }

    /// Marks `pods` pods not ready, one at a time.
    fn mark_not_ready(&mut self, name: &str, pods: usize) {
        let all = self.objects.keys().filter(|key| key.resource == resources::PODS);
        let some = all.filter(|key| key.name.starts_with(name)).take(pods);
        for key in some.cloned().collect::<Vec<_>>() {
            let mut pod = self.objects[&key].clone();
            pod["status"]["conditions"][3]["status"] = json!("False");
            self.write(key, pod);
            self.settle();
        }
    }

    fn deploy(&mut self, name: &str, replicas: usize, more: &Value) {
        let labels = json!({"app": name});
        let container = json!({
            "name": "web", "image": "registry.example.org/shop/web:1.2.3", "ports": [{"containerPort": 8080}],
            "env": [{"name": "STAGE", "value": "production"}, {"name": "REGION", "value": "north"}],
            "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
            "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}, "periodSeconds": 5},
        });
        let mut pod = json!({"containers": [container], "restartPolicy": "Always"});
        merge(&mut pod, more);
        let template = json!({"metadata": {"labels": labels}, "spec": pod});
        let selector = json!({"matchLabels": labels});
        let spec = json!({"replicas": replicas, "selector": selector, "template": template});
        let object = json!({"spec": spec});
        self.create("apps/v1", "Deployment", resources::DEPLOYMENTS, name, &object);
    }
}

/// Applies a JSON merge patch (RFC 7386).
fn merge(target: &mut Value, patch: &Value) {
    let (Value::Object(target), Value::Object(patch)) = (&mut *target, patch) else {
        *target = patch.clone();
        return;
    };
    for (key, value) in patch {
        if value.is_null() {
            target.remove(key);
        } else {
            merge(target.entry(key.clone()).or_insert(Value::Null), value);
        }
    }
}

fn resident_kib() -> f64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok()).unwrap_or_default()
}

fn spread(key: &str, name: &str) -> Value {
    json!({"topologySpreadConstraints": [{
        "maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": name}},
    }]})
}

fn main() {
    let node_counts: Vec<usize> =
        std::env::args().skip(1).filter_map(|it| it.parse().ok()).collect();
    // Measure memory first, before the allocator has freed memory to reuse.
    memory();
    measure_health_check();
    for nodes in if node_counts.is_empty() { vec![1_000, 5_000, 10_000] } else { node_counts } {
        println!("{nodes} nodes");
        let mut rig = Harness::new(nodes);
        rig.report("(node registration)", nodes);
        rig.deploy("web", 10_000, &json!({}));
        rig.report("a Deployment of 10,000", 10_000);
        rig.publish("web");
        rig.report("a Service for them", 10_000);
        rig.mark_not_ready("web", 20);
        rig.report("one endpoint becomes not ready", 20);
        rig.deploy("host", 1_000, &spread("kubernetes.io/hostname", "host"));
        rig.report("1,000, hard spread over hosts", 1_000);
        rig.deploy("zone", 1_000, &spread("topology.kubernetes.io/zone", "zone"));
        rig.report("1,000, hard spread over zones", 1_000);
        rig.deploy("select", 1_000, &json!({"nodeSelector": {"tenth": "3"}}));
        rig.report("1,000, with a node selector", 1_000);
        for index in 0..1_000 {
            rig.deploy(&format!("app-{index:04}"), 10, &json!({}));
        }
        rig.report("1,000 Deployments of 10", 10_000);
        let pods = rig.objects.keys().filter(|key| key.resource == resources::PODS);
        let small = pods.filter(|key| key.name.starts_with("app-"));
        let some: Vec<ObjectKey> = small.step_by(977).cloned().collect();
        for key in &some {
            let delete = Step::Delete {
                key: key.clone(),
                uid: String::new(),
                grace_seconds: None,
                propagation: podium_types::Propagation::Background,
            };
            rig.call(&delete);
            rig.settle();
        }
        rig.report("one pod is lost and replaced", some.len());
    }
}

/// Measures the controller cache's memory for 10,000 running pods and their Events.
fn memory() {
    let mut rig = Harness::new(100);
    rig.deploy("web", 10_000, &json!({}));
    rig.settle();
    let mut stored: Vec<ObjectEvent> = Vec::new();
    for (key, object) in &rig.objects {
        stored.push(ObjectEvent::put(key.clone(), rig.revision, object.to_string().as_bytes()));
    }
    let (before, begun) = (resident_kib(), Instant::now());
    let mut cache = Cache::new();
    stored.iter().for_each(|event| drop(cache.apply(event)));
    let each =
        begun.elapsed().as_secs_f64() * 1e6 / f64::from(u32::try_from(stored.len()).expect("few"));
    let memory = (resident_kib() - before) / 10_000.0;
    println!(
        "cache of 10,000 pods, two events each: {memory:.2} KiB per pod; {each:.1} µs to apply an object"
    );
}

fn measure_health_check() {
    let begin = Duration::from_secs(1000);
    let mut health = NodeHealth::new(Timings::default(), "node-00000", begin);
    let node = podium_types::k8s::api::core::v1::Node::default();
    let names: Vec<String> = (0..10_000).map(|index| format!("node-{index:05}")).collect();
    for name in &names {
        health.observe(name, Some(&node), begin);
    }
    let all: BTreeMap<String, Duration> =
        names.iter().map(|name| (name.clone(), Duration::ZERO)).collect();
    let now = begin + Duration::from_millis(250);
    for (index, from) in names.iter().cloned().enumerate() {
        let peer_contact_ages = if index < 5 { all.clone() } else { BTreeMap::new() };
        health.record_heartbeat(Heartbeat { from, ready: true, peer_contact_ages }, now);
    }
    let begun = Instant::now();
    health.reassess(now);
    println!("health check of 10,000 live nodes: {:.2} ms", begun.elapsed().as_secs_f64() * 1e3);
}
