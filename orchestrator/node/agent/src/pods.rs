//! The pods of this node: [`NodePods`] decides, and what it says is begun at once.
//!
//! Whatever can change a decision comes through one lock, under which the commands that follow from it are begun; so those
//! of a pod begin in the order in which they were given.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_pod_lifecycle::{
    CommandResult, Instance, NodeCommand, NodePods, PodEvent, Rejection, Settings,
};
use podium_types::Now;
use podium_types::k8s::api::core::v1::Pod;
use tokio::sync::{mpsc, watch};

use crate::adopt::{self, RecoveredPod};
use crate::host::Host;
use crate::interface::PodRef;
use crate::pod::runtime::{PodRuntime, RunningSandbox};
use crate::pod::{PodEffects, ResultSender};

/// The pods of this node and what carries out their commands.
pub(crate) struct Pods {
    host: Arc<Host>,
    table: Mutex<Table>,
    answers: mpsc::UnboundedSender<(String, CommandResult)>,
    /// Turns whenever something was decided.
    decided: watch::Sender<()>,
}

struct Table {
    node: NodePods,
    /// By uid, for each pod that the node has.
    effects: BTreeMap<String, Arc<PodEffects>>,
}

impl Table {
    /// Effects go by the pod as its lifecycle has it, not as the API does: that may have a size for which there is no room.
    fn tell(&self, uid: &str) {
        if let (Some(effects), Some(lifecycle)) = (self.effects.get(uid), self.node.get(uid)) {
            effects.runtime.set_pod(Arc::clone(lifecycle.pod()));
        }
    }
}

impl Pods {
    /// A node whose pods are not known yet.
    pub(crate) fn start(host: Arc<Host>) -> Arc<Self> {
        let settings = Settings {
            host_addresses: host.config.host_addresses.clone(),
            withdraw_limit: host.config.withdraw_limit,
        };
        let node = NodePods::new(settings, host.capacity.allocatable(&host.config));
        let table = Mutex::new(Table { node, effects: BTreeMap::new() });
        let (answers, receiver) = mpsc::unbounded_channel();
        let pods = Arc::new(Self { host, table, answers, decided: watch::Sender::new(()) });
        tokio::spawn(run(Arc::clone(&pods), receiver));
        pods
    }

    /// Takes all pods that the API has for this node, and what was found on the node before the first such list.
    pub(crate) fn list(&self, pods: Vec<Arc<Pod>>, found: BTreeMap<String, RecoveredPod>) {
        let listed: BTreeMap<String, &Arc<Pod>> =
            pods.iter().map(|pod| (PodRef::of(pod).uid, pod)).collect();
        let (mut left, mut adopted) = (BTreeMap::new(), Vec::new());
        for (uid, found) in found {
            let pod = listed.get(&uid).map(|pod| Arc::clone(pod));
            tracing::info!(
                pod = uid,
                alive = found.shim.is_some(),
                wanted = pod.is_some(),
                "a pod was found"
            );
            let (runtime, remains, subscription) = adopt::take_over(&self.host, &uid, pod, found);
            left.insert(uid.clone(), remains);
            adopted.push((uid, self.effects(runtime), subscription));
        }
        self.locked(|table, now, out| {
            for (uid, effects, subscription) in adopted {
                // Nobody hears what it says before the node knows the pod: that takes the lock.
                if let Some(subscription) = subscription {
                    effects.listen(subscription);
                }
                table.effects.insert(uid, effects);
            }
            for pod in &pods {
                self.know(table, pod);
            }
            table.node.list(now, pods, left, out);
            table.effects.keys().for_each(|uid| table.tell(uid));
        });
    }

    /// Takes a pod of this node as the API has it now.
    pub(crate) fn desire(&self, pod: Arc<Pod>) {
        self.locked(|table, now, out| {
            self.know(table, &pod);
            let uid = PodRef::of(&pod).uid;
            table.node.desire(now, pod, out);
            table.tell(&uid);
        });
    }

    /// Lets the node decide, and begins what it says.
    pub(crate) fn decide(&self, decide: impl FnOnce(&mut NodePods, Now, &mut Vec<NodeCommand>)) {
        self.locked(|table, now, out| decide(&mut table.node, now, out));
    }

    /// What carries out the commands of the pod of this name.
    pub(crate) fn find(&self, namespace: &str, name: &str) -> Option<Arc<PodRuntime>> {
        let table = self.table();
        let uid = PodRef::of(table.node.find(namespace, name)?.pod()).uid;
        table.effects.get(&uid).map(|effects| Arc::clone(&effects.runtime))
    }

    /// The instance of a container that runs.
    pub(crate) fn running_instance(&self, pod: &PodRef, container: &str) -> Option<Instance> {
        self.table().node.get(&pod.uid)?.running_instance(container)
    }

    /// The newest attempt of a container; `None` if it never had an instance.
    pub(crate) fn newest_attempt(&self, pod: &PodRef, container: &str) -> Option<u32> {
        self.table().node.get(&pod.uid)?.newest_attempt(container)
    }

    /// The pods that hold something of the node.
    pub(crate) fn residents(&self) -> Vec<(PodRef, Arc<Pod>)> {
        let table = self.table();
        let all = table.effects.values().map(|effects| &effects.runtime);
        let resident = |it: &&Arc<PodRuntime>| {
            table.node.get(&it.name.uid).is_some_and(|pod| !pod.is_at_rest())
        };
        all.filter(resident).map(|it| (it.name.clone(), it.pod())).collect()
    }

    /// Tells a pod that it has to leave.
    pub(crate) fn evict(&self, uid: &str, verdict: Rejection) {
        let event = CommandResult::Event(PodEvent::Evicted(verdict));
        self.decide(|node, now, out| node.hear(now, uid, event, out));
    }

    /// References of the images that pods use or are about to; `None` until all pods are known.
    pub(crate) fn images_in_use(&self) -> Option<BTreeSet<String>> {
        let table = self.table();
        let images = table.effects.values().flat_map(|effects| effects.runtime.images_in_use());
        table.node.is_complete().then(|| images.collect())
    }

    /// Waits until no pod has to be waited for before the node goes down; those that are late after `limit`.
    pub(crate) async fn rest(&self, limit: Duration) -> Vec<PodRef> {
        let restless =
            || -> Vec<PodRef> { self.table().node.restless().map(|pod| PodRef::of(pod)).collect() };
        let mut decided = self.decided.subscribe();
        let resting = decided.wait_for(|()| restless().is_empty());
        // The sender is here, so that only the limit can end this early.
        let _late = tokio::time::timeout(limit, resting).await;
        restless()
    }

    /// Has ready what carries out the commands of a pod.
    fn know(&self, table: &mut Table, pod: &Arc<Pod>) {
        let uid = PodRef::of(pod).uid;
        table.effects.entry(uid).or_insert_with(|| {
            let runtime =
                PodRuntime::new(Arc::clone(&self.host), Arc::clone(pod), RunningSandbox::default());
            self.effects(Arc::new(runtime))
        });
    }

    fn effects(&self, runtime: Arc<PodRuntime>) -> Arc<PodEffects> {
        let answers = ResultSender::new(&runtime.name, self.answers.clone());
        Arc::new(PodEffects::new(runtime, answers))
    }

    fn locked(&self, decide: impl FnOnce(&mut Table, Now, &mut Vec<NodeCommand>)) {
        let mut table = self.table();
        let (now, mut commands) = (self.host.now(), Vec::new());
        decide(&mut table, now, &mut commands);
        for pod in table.node.returned() {
            table.effects.remove(&PodRef::of(&pod).uid);
            self.know(&mut table, &pod);
            table.node.desire(now, pod, &mut commands);
        }
        for NodeCommand { uid, command } in commands {
            table.tell(&uid);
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
        // No holder of the lock can leave it half changed.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Passes on what comes of commands, and wakes pods when they want to be.
async fn run(pods: Arc<Pods>, mut answers: mpsc::UnboundedReceiver<(String, CommandResult)>) {
    let mut decided = pods.decided.subscribe();
    loop {
        decided.mark_unchanged();
        let wake = pods.table().node.next_wake().map(|at| pods.host.instant(at));
        let asleep = async {
            match wake {
                Some(wake) => tokio::time::sleep_until(wake).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            answer = answers.recv() => {
                let Some((uid, answer)) = answer else { return };
                pods.decide(|node, now, out| node.hear(now, &uid, answer, out));
            }
            () = asleep => pods.decide(NodePods::tick),
            _ = decided.changed() => {}
        }
    }
}
