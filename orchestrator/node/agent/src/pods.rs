//! Pod manager (compare the kubelet's sync loop). Passes pod changes and command results to the pod state machines in
//! [`NodePods`], and immediately starts the commands that they return.
//!
//! All inputs go through one lock, and the resulting commands start under that lock. A pod's commands therefore start
//! in the order in which they were issued.

pub(crate) mod adopt;
pub(crate) mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_pod_lifecycle::{
    CommandResult, Instance, NodeCommand, NodePods, PodEvent, Rejection, Settings,
};
use podium_std_ext::MutexExt as _;
use podium_types::Now;
use podium_types::k8s::api::core::v1::Pod;
use tokio::sync::{mpsc, watch};

use crate::host::Host;
use crate::interface::PodRef;
use crate::pod::runtime::{PodRuntime, RunningSandbox};
use crate::pod::{PodEffects, ResultSender};
use adopt::RecoveredPod;

/// This node's pods and their command executors.
pub(crate) struct Pods {
    host: Arc<Host>,
    table: Mutex<Table>,
    results: mpsc::UnboundedSender<(String, CommandResult)>,
    /// Signalled after every state machine step.
    decided: watch::Sender<()>,
}

struct Table {
    node: NodePods,
    /// The executor of each pod, keyed by UID.
    effects: BTreeMap<String, Arc<PodEffects>>,
}

impl Table {
    /// Passes the Pod with its allocated resources to the command executor. The API's version may contain a resize that
    /// does not fit.
    fn sync_pod(&self, uid: &str) {
        if let (Some(effects), Some(lifecycle)) = (self.effects.get(uid), self.node.get(uid)) {
            effects.runtime.set_pod(Arc::clone(lifecycle.pod()));
        }
    }
}

impl Pods {
    /// Starts the pod manager, which has no pods yet.
    pub(crate) fn start(host: Arc<Host>) -> Arc<Self> {
        let settings = Settings {
            host_addresses: host.config.host_addresses.clone(),
            drain_timeout: host.config.drain_timeout,
        };
        let node = NodePods::new(settings, host.capacity.allocatable(&host.config));
        let table = Mutex::new(Table { node, effects: BTreeMap::new() });
        let (results, receiver) = mpsc::unbounded_channel();
        let pods = Arc::new(Self { host, table, results, decided: watch::Sender::new(()) });
        podium_tasks::spawn(run(Arc::clone(&pods), receiver));
        pods
    }

    /// Applies the full pod list for this node, together with the pods found on disk at startup.
    pub(crate) fn list(&self, pods: Vec<Arc<Pod>>, found: BTreeMap<String, RecoveredPod>) {
        let listed: BTreeMap<String, &Arc<Pod>> =
            pods.iter().map(|pod| (PodRef::from_pod(pod).uid, pod)).collect();
        let mut recovered_states = BTreeMap::new();
        let mut adopted = Vec::new();
        for (uid, found) in found {
            let pod = listed.get(&uid).map(|pod| Arc::clone(pod));
            tracing::info!(
                pod = uid,
                alive = found.shim.is_some(),
                wanted = pod.is_some(),
                "recovered pod"
            );
            let (runtime, recovered, subscription) = adopt::take_over(&self.host, &uid, pod, found);
            recovered_states.insert(uid.clone(), recovered);
            adopted.push((uid, self.build_executor(runtime), subscription));
        }
        self.run_step(|table, now, commands| {
            for (uid, executor, subscription) in adopted {
                // Handling a shim event takes the lock, so none is handled before the pod is registered.
                if let Some(subscription) = subscription {
                    executor.listen(subscription);
                }
                table.effects.insert(uid, executor);
            }
            for pod in &pods {
                self.ensure_executor(table, pod);
            }
            table.node.list(now, pods, recovered_states, commands);
            table.effects.keys().for_each(|uid| table.sync_pod(uid));
        });
    }

    /// Applies the current version of a Pod bound to this node.
    pub(crate) fn update_pod(&self, pod: Arc<Pod>) {
        self.run_step(|table, now, out| {
            self.ensure_executor(table, &pod);
            let uid = PodRef::from_pod(&pod).uid;
            table.node.update_pod(now, pod, out);
            table.sync_pod(&uid);
        });
    }

    /// Runs a state machine step and starts the resulting commands.
    pub(crate) fn decide(&self, decide: impl FnOnce(&mut NodePods, Now, &mut Vec<NodeCommand>)) {
        self.run_step(|table, now, out| decide(&mut table.node, now, out));
    }

    /// Looks up a pod's runtime by name.
    pub(crate) fn find(&self, namespace: &str, name: &str) -> Option<Arc<PodRuntime>> {
        let table = self.table();
        let uid = PodRef::from_pod(table.node.find(namespace, name)?.pod()).uid;
        table.effects.get(&uid).map(|effects| Arc::clone(&effects.runtime))
    }

    /// The running instance of a container.
    pub(crate) fn running_instance(&self, pod: &PodRef, container: &str) -> Option<Instance> {
        self.table().node.get(&pod.uid)?.running_instance(container)
    }

    /// The attempt number (restart count) of a container's latest instance. `None` if it never had one.
    pub(crate) fn newest_attempt(&self, pod: &PodRef, container: &str) -> Option<u32> {
        self.table().node.get(&pod.uid)?.newest_attempt(container)
    }

    /// The pods that hold node resources.
    pub(crate) fn admitted_pods(&self) -> Vec<(PodRef, Arc<Pod>)> {
        let table = self.table();
        let all = table.effects.values().map(|effects| &effects.runtime);
        let resident = |it: &&Arc<PodRuntime>| {
            table.node.get(&it.name.uid).is_some_and(|pod| !pod.is_at_rest())
        };
        all.filter(resident).map(|it| (it.name.clone(), it.pod())).collect()
    }

    /// Evicts a pod.
    pub(crate) fn evict(&self, uid: &str, verdict: Rejection) {
        let event = CommandResult::Event(PodEvent::Evicted(verdict));
        self.decide(|node, now, out| node.handle_result(now, uid, event, out));
    }

    /// References of the images that pods use or are about to; `None` until all pods are known.
    pub(crate) fn images_in_use(&self) -> Option<BTreeSet<String>> {
        let table = self.table();
        let images = table.effects.values().flat_map(|effects| effects.runtime.images_in_use());
        table.node.is_complete().then(|| images.collect())
    }

    /// Waits until the selected pods have stopped for node shutdown. Returns those still running after `limit`.
    pub(crate) async fn wait_until_stopped(
        &self,
        limit: Duration,
        is_selected: impl Fn(&Pod) -> bool,
    ) -> Vec<PodRef> {
        let restless = || -> Vec<PodRef> {
            let table = self.table();
            let selected = table.node.unstopped().filter(|pod| is_selected(pod));
            selected.map(|pod| PodRef::from_pod(pod)).collect()
        };
        let mut decided = self.decided.subscribe();
        let resting = decided.wait_for(|()| restless().is_empty());
        // `self` owns the sender, so only the timeout can end the wait early.
        let _late = tokio::time::timeout(limit, resting).await;
        restless()
    }

    /// Creates the pod's executor if it has none.
    fn ensure_executor(&self, table: &mut Table, pod: &Arc<Pod>) {
        let uid = PodRef::from_pod(pod).uid;
        table.effects.entry(uid).or_insert_with(|| {
            let runtime =
                PodRuntime::new(Arc::clone(&self.host), Arc::clone(pod), RunningSandbox::default());
            self.build_executor(Arc::new(runtime))
        });
    }

    fn build_executor(&self, runtime: Arc<PodRuntime>) -> Arc<PodEffects> {
        let results = ResultSender::new(&runtime.name, self.results.clone());
        Arc::new(PodEffects::new(runtime, results))
    }

    /// Runs `decide` under the table lock, starts the commands that it issues, and drops the executors of pods that are
    /// gone.
    fn run_step(&self, decide: impl FnOnce(&mut Table, Now, &mut Vec<NodeCommand>)) {
        let mut table = self.table();
        let now = self.host.now();
        let mut commands = Vec::new();
        decide(&mut table, now, &mut commands);
        // These pods were torn down because a stale pod list omitted them. They start over with a new executor.
        for pod in table.node.take_pods_to_readd() {
            table.effects.remove(&PodRef::from_pod(&pod).uid);
            self.ensure_executor(&mut table, &pod);
            table.node.update_pod(now, pod, &mut commands);
        }
        for NodeCommand { uid, command } in commands {
            table.sync_pod(&uid);
            if let Some(effects) = table.effects.get(&uid) {
                effects.begin(command);
            }
        }
        let Table { node, effects } = &mut *table;
        if effects.len() != node.count() {
            effects.retain(|uid, _| node.get(uid).is_some());
        }
        drop(table);
        self.decided.send_replace(());
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.table.lock_unpoisoned()
    }
}

/// Feeds command results and timer expirations to the pods' state machines.
async fn run(pods: Arc<Pods>, mut results: mpsc::UnboundedReceiver<(String, CommandResult)>) {
    let mut decided = pods.decided.subscribe();
    loop {
        decided.mark_unchanged();
        let wake_at = pods.table().node.next_wake().map(|at| pods.host.instant(at));
        let timer = async {
            match wake_at {
                Some(wake_at) => tokio::time::sleep_until(wake_at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            result = results.recv() => {
                let Some((uid, result)) = result else { return };
                pods.decide(|node, now, out| node.handle_result(now, &uid, result, out));
            }
            () = timer => pods.decide(NodePods::tick),
            // Another step may have changed the next wake time.
            _ = decided.changed() => {}
        }
    }
}
