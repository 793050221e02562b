//! An in-memory cluster with the real API pipeline and controllers, whose pods become Ready as soon as they are scheduled.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::executor::block_on;
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::pipeline::Config;
use podium_api::{Pipeline, User, bootstrap, step_executor};
use podium_controllers::driver::{Action, Driver, Input};
use podium_controllers::pod::{Phase, Pod};
use podium_controllers::{Settings, controllers};
use podium_diagnostics::plan::{PlanReport, PlanRequest};
use podium_plan::Snapshot;
use podium_store::EphemeralStore;
use podium_types::{ObjectKey, Step, object};
use serde_json::{Value, json};

pub(crate) struct Cluster(pub(crate) Pipeline);

impl Cluster {
    /// Creates the machines `n1`, `n2` and so on, with four CPUs each. The first three are control-plane machines; odd-numbered ones are in
    /// the zone `z1`.
    pub(crate) fn new(machines: usize) -> Self {
        let config = Config { store_bytes: Some(1 << 30), ..Config::default() };
        let (store, clock) =
            (Arc::new(EphemeralStore::default()), Arc::new(SystemClock::default()));
        let cluster = Self(Pipeline::new(store, clock, Arc::new(SystemIds), config));
        block_on(bootstrap::ensure(&cluster.0, &[[192, 0, 2, 1].into()], 6443)).unwrap();
        for number in 1..=machines {
            let name = format!("n{number}");
            let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("z{}", number % 2)});
            let status = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}]});
            cluster.create(json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status}));
            let machine = cluster.create(json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name}}));
            cluster.set_status(machine, &json!({"voter": number <= 3}));
        }
        cluster.converge();
        cluster
    }

    pub(crate) fn create(&self, mut object: Value) -> ObjectKey {
        let resources = self.0.resources();
        let resource = resources.all().find(|it| object["kind"] == *it.kind.name).unwrap();
        if resource.namespaced() {
            object["metadata"]["namespace"] = json!("default");
        }
        let key = object::key_of(resource.names.clone(), &object);
        self.call(Step::Create { resource: resource.names.clone(), object });
        key
    }

    pub(crate) fn set_status(&self, key: ObjectKey, status: &Value) {
        self.call(Step::Patch {
            key,
            subresource: Some("status"),
            patch: json!({"status": status}),
        });
    }

    pub(crate) fn call(&self, step: Step) {
        block_on(step_executor::execute_step(&self.0, &User::system("controller:test"), step))
            .unwrap();
    }

    /// Runs the controllers and starts pods until nothing is left to do.
    pub(crate) fn converge(&self) {
        let view = self.0.store().local();
        let mut watch = self.0.store().watch("/registry/", view.revision()).unwrap();
        let mut driver =
            Driver::new(controllers(&Settings::default()), podium_leader::build_cache(&view));
        let (mut now, mut actions) = (self.0.now(), VecDeque::new());
        loop {
            let events = std::iter::from_fn(|| {
                podium_leader::to_object_event(&watch.next().now_or_never()?.unwrap())
            });
            let events: Vec<_> = events.collect();
            now.wall = self.0.now().wall;
            actions.extend(driver.step(
                now,
                Input::Observed { events: events.clone(), through: watch.progress().0 },
            ));
            for pod in events.iter().filter_map(|event| driver.cache().get::<Pod>(&event.key)) {
                if pod.bound()
                    && pod.phase == Phase::Pending
                    && pod.spec.containers[0].image != "broken"
                {
                    let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": now.time()});
                    let address =
                        format!("10.244.{}.{}", pod.revision / 250 % 250, 1 + pod.revision % 250);
                    self.set_status(
                        (*pod.key).clone(),
                        &json!({"phase": "Running", "podIP": address, "conditions": [ready]}),
                    );
                }
            }
            match actions.pop_front() {
                Some(Action::Run { run, controller, calls, .. }) => {
                    let user = User::system(&format!("controller:{controller}"));
                    let results = block_on(podium_leader::execute_calls(&self.0, &user, calls));
                    actions.extend(driver.step(now, Input::Finished { run, results }));
                }
                Some(_) => {}
                None if events.is_empty() && driver.idle() => return,
                None => now.monotonic += Duration::from_millis(100),
            }
            assert!(now.monotonic < Duration::from_secs(3600), "the controllers do not converge");
        }
    }

    pub(crate) fn snapshot(&self) -> Snapshot<'_> {
        Snapshot::new(&self.0, self.0.store().local(), &|| false)
    }

    /// Plans as an administrator, and checks that the plan wrote nothing.
    pub(crate) fn plan(&self, request: &PlanRequest) -> PlanReport {
        let report = self.snapshot().plan(&User::admin(), request).unwrap();
        assert_eq!(self.0.store().local().revision().0, report.revision);
        report
    }
}

pub(crate) fn deployment(name: &str, replicas: usize, cpu: &str) -> Value {
    let labels = json!({"app": name});
    let container =
        json!({"name": "main", "image": "app:1", "resources": {"requests": {"cpu": cpu}}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let spec =
        json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec})
}

pub(crate) fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}})
}

pub(crate) fn lose(machine: &str) -> PlanRequest {
    PlanRequest::Lose { machines: vec![machine.to_owned()], zone: None }
}
