//! Simulated container runtime: a machine's shims, containers, images, volumes and pod network.
//!
//! Only [`RunningPods`] is shared between machines, to detect a pod that runs twice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use jiff::Timestamp;
use openraft::rt::AsyncRuntime;
use podium_pod_lifecycle::{
    Exit, Instance, InstanceState, PodRecord, RecoveredState, Sandbox, WITHDRAW_LIMIT,
};
use podium_std_ext::MutexExt as _;
use podium_types::k8s::api::core::v1::Pod;
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;
use podium_types::kinds::podium::announcement::OFFER;
use serde_json::{Value, json};

use super::disks::Files;
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor;
use crate::runtime::SimRuntime;

/// Node CPU capacity in millicores. Pods request 100 to 500.
pub(crate) const NODE_MILLI_CPU: u64 = 4_000;

/// The number of the node that runs each pod, shared by all machines.
pub(crate) type RunningPods = Arc<Mutex<BTreeMap<String, u16>>>;

/// One machine's simulated container runtime. Clones share state.
#[derive(Clone)]
pub(crate) struct Host {
    number: u16,
    state: Arc<Mutex<State>>,
    files: Arc<Mutex<Files>>,
    running: RunningPods,
    cluster: Cluster,
}

#[derive(Default)]
struct State {
    records: BTreeMap<String, PodRecord>,
    sandboxes: BTreeMap<String, Sandbox>,
    images: BTreeSet<String>,
    addresses: BTreeMap<String, IpAddr>,
    last_address: u32,
    calm: bool,
}

impl Host {
    /// Creates the runtime of node `number`, with no pods.
    #[must_use]
    pub(crate) fn new(number: u16, running: RunningPods, cluster: Cluster) -> Self {
        Self { number, state: Arc::default(), files: Arc::default(), running, cluster }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }

    /// Returns the machine's volume disk.
    pub(super) fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock_unpoisoned()
    }

    /// Simulates power loss: processes stop and disk contents remain.
    pub(crate) fn lose_power(&self) {
        let mut state = self.state();
        for uid in std::mem::take(&mut state.sandboxes).into_keys() {
            self.running.lock_unpoisoned().remove(&uid);
        }
        state.addresses.clear();
    }

    /// Disables random failures.
    pub(crate) fn calm(&self) {
        self.state().calm = true;
    }

    /// Returns true with probability 1/`n`, unless failures are disabled.
    pub(super) fn fails_one_in(&self, n: u64) -> bool {
        !self.state().calm && executor::with(|core| core.one_in(n))
    }

    /// The UIDs of the pods that have a sandbox on this machine.
    #[must_use]
    pub(crate) fn sandboxes(&self) -> Vec<String> {
        self.state().sandboxes.keys().cloned().collect()
    }

    /// The UIDs of the pods that have a record on this machine's disk.
    #[must_use]
    pub(crate) fn records(&self) -> Vec<String> {
        self.state().records.keys().cloned().collect()
    }

    /// The pod UID and instance of each container that runs on this machine.
    #[must_use]
    pub(crate) fn running_instances(&self) -> Vec<(String, Instance)> {
        let state = self.state();
        let running = |(uid, sandbox): (&String, &Sandbox)| {
            let of = |(instance, state): (&Instance, &InstanceState)| match state {
                InstanceState::Running { .. } => Some((uid.clone(), instance.clone())),
                InstanceState::Created | InstanceState::Exited(_) => None,
            };
            sandbox.instances.iter().filter_map(of).collect::<Vec<_>>()
        };
        state.sandboxes.iter().flat_map(running).collect()
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        vec![IpAddr::V4(Ipv4Addr::new(10, 0, 0, self.number.to_be_bytes()[1]))]
    }

    pub(super) fn allocatable(&self) -> BTreeMap<String, Quantity> {
        let quantity = |text: String| Quantity(text);
        BTreeMap::from([
            ("cpu".to_owned(), quantity(format!("{NODE_MILLI_CPU}m"))),
            ("memory".to_owned(), quantity("4Gi".to_owned())),
            ("pods".to_owned(), quantity("110".to_owned())),
        ])
    }

    pub(super) fn node_object(&self, name: &str) -> Value {
        let resources =
            json!({ "cpu": format!("{NODE_MILLI_CPU}m"), "memory": "4Gi", "pods": "110" });
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {
                "name": name, "labels": { "kubernetes.io/hostname": name },
                "annotations": { OFFER: json!({ "networks": ["192.0.2.0/24"] }).to_string() },
            },
            "status": {
                "capacity": resources,
                "allocatable": resources,
                "addresses": [{ "type": "InternalIP", "address": self.addresses()[0].to_string() }],
                "conditions": [{ "type": "Ready", "status": "True", "reason": "NodeReady", "message": "" }],
            },
        })
    }

    /// Returns the leftover state of every pod on this host.
    pub(super) fn remains(&self) -> BTreeMap<String, RecoveredState> {
        let state = self.state();
        let of = |(uid, record): (&String, &PodRecord)| {
            (uid.clone(), (record.clone(), state.sandboxes.get(uid).cloned()))
        };
        state.records.iter().map(of).collect()
    }

    pub(super) fn persist(&self, record: PodRecord) {
        self.state().records.insert(record.uid().to_owned(), record);
    }

    pub(super) fn forget(&self, uid: &str) {
        let mut state = self.state();
        state.records.remove(uid);
        if state.sandboxes.contains_key(uid) {
            drop(state);
            self.accuse(format!(
                "pod {uid} was forgotten on node {} while its sandbox is there",
                self.number
            ));
        }
    }

    pub(super) fn has_image(&self, image: &str) -> bool {
        self.state().images.contains(image)
    }

    pub(super) fn keep_image(&self, image: &str) {
        self.state().images.insert(image.to_owned());
    }

    pub(super) fn start_sandbox(&self, uid: &str) {
        self.state().sandboxes.entry(uid.to_owned()).or_default().alive = true;
        let other = self.running.lock_unpoisoned().insert(uid.to_owned(), self.number);
        if let Some(other) = other.filter(|other| *other != self.number) {
            self.accuse(format!("pod {uid} runs on node {other} and on node {}", self.number));
        }
    }

    pub(super) fn stop_sandbox(&self, uid: &str) {
        if self.state().sandboxes.remove(uid).is_some() {
            self.running.lock_unpoisoned().remove(uid);
        }
    }

    /// Returns a pod's IP, allocating one round-robin if needed.
    pub(super) fn attach(&self, uid: &str) -> IpAddr {
        let mut state = self.state();
        if let Some(address) = state.addresses.get(uid) {
            return *address;
        }
        state.last_address += 1;
        let [high, low] = u16::try_from(state.last_address % 60_000).unwrap_or(0).to_be_bytes();
        let address = IpAddr::V4(Ipv4Addr::new(100, self.number.to_be_bytes()[1], high, low));
        state.addresses.insert(uid.to_owned(), address);
        address
    }

    /// Waits until the pod is drained from all Services, or the drain times out.
    pub(super) async fn withdrawn(&self, pod: &Pod) {
        let (cluster, node) = (&self.cluster, self.number);
        if let (Some(pulse), Some(store)) = (cluster.pulse(node), cluster.store(node)) {
            let withdrawn = pulse.tables().withdrawn(cluster, &store, pod);
            let _late = SimRuntime::timeout(WITHDRAW_LIMIT, withdrawn).await;
        }
    }

    pub(super) fn detach(&self, uid: &str) {
        self.state().addresses.remove(uid);
    }

    /// Returns a container instance's state.
    pub(super) fn instance(&self, uid: &str, instance: &Instance) -> Option<InstanceState> {
        self.state().sandboxes.get(uid)?.instances.get(instance).cloned()
    }

    /// Sets a container instance's state. Returns false if its sandbox is gone.
    pub(super) fn set_instance(&self, uid: &str, instance: &Instance, to: InstanceState) -> bool {
        let mut state = self.state();
        let Some(sandbox) = state.sandboxes.get_mut(uid) else { return false };
        let runs = |(other, state): (&Instance, &InstanceState)| {
            other.container == instance.container
                && other.attempt != instance.attempt
                && matches!(state, InstanceState::Running { .. })
        };
        let twice =
            matches!(to, InstanceState::Running { .. }) && sandbox.instances.iter().any(runs);
        sandbox.instances.insert(instance.clone(), to);
        drop(state);
        if twice {
            self.accuse(format!(
                "container {instance} of pod {uid} runs while its predecessor does"
            ));
        }
        true
    }

    pub(super) fn remove_instance(&self, uid: &str, instance: &Instance) {
        if let Some(sandbox) = self.state().sandboxes.get_mut(uid) {
            sandbox.instances.remove(instance);
        }
    }

    /// Stops an instance, and returns its exit status if it was running.
    pub(crate) fn end(
        &self,
        uid: &str,
        instance: &Instance,
        code: i32,
        now: Timestamp,
    ) -> Option<Exit> {
        let InstanceState::Running { started_at } = self.instance(uid, instance)? else {
            return None;
        };
        let exit = Exit {
            code,
            oom_killed: false,
            started_at: Some(started_at),
            finished_at: now,
            message: None,
        };
        self.set_instance(uid, instance, InstanceState::Exited(exit.clone())).then_some(exit)
    }

    pub(super) fn accuse(&self, what: String) {
        self.cluster.ledger().accuse(Violation::Rule(what));
    }
}
