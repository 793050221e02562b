//! The set of pods on a node: tracking, admission and command ordering (compare the kubelet's pod workers).
//!
//! The agent or simulator feeds API changes and command results to [`NodePods`], which returns the commands to start
//! now, in order. Returned commands may run concurrently, because dependent commands are held back ([`Dispatch`]).
//!
//! # Invariants
//!
//! - A pod is terminated when it disappears from the API, and dropped once it is torn down.
//! - Pods left by an earlier process or boot are adopted or torn down, never ignored.
//! - A pod that exists in the API runs, even if a stale first list omitted it ([`NodePods::pods_to_readd`]).

mod quarantine;
mod queue;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::core::v1::Pod;
use podium_types::panic_containment::{Panic, contain};
use podium_types::{Now, References};

use crate::resize;
use crate::resources::{Resources, Usage};
use crate::{
    NodeAllocatable, PodCommand, PodEvent, PodLifecycle, PodRecord, Rejection, Sandbox, Settings,
    admit,
};

use quarantine::{COMPONENT, Quarantine};
use queue::CommandQueue;
pub use queue::Dispatch;

/// What an earlier node process or boot left of a pod: its on-disk record and its sandbox (`None` after a reboot).
pub type RecoveredState = (PodRecord, Option<Sandbox>);

/// A command to start now.
#[derive(Debug, Clone)]
pub struct NodeCommand {
    /// The pod's uid.
    pub uid: String,
    /// The command. The executor must send [`CommandResult::Done`] after all of its result events.
    pub command: PodCommand,
}

/// Feedback from a pod's command executor.
#[derive(Debug, Clone)]
pub enum CommandResult {
    /// An event for the pod's state machine.
    Event(PodEvent),
    /// A command with this ordering class has finished.
    Done(Dispatch),
    /// A command panicked. Sent instead of [`CommandResult::Done`].
    Panicked(Box<PodCommand>, Panic),
}

/// The pods of one node.
#[derive(Debug, Clone)]
pub struct NodePods {
    settings: Settings,
    allocatable: Resources,
    /// The pods' state machines, by pod UID.
    pods: BTreeMap<String, Entry>,
    /// See [`Self::pods_to_readd`].
    pods_to_readd: Vec<Arc<Pod>>,
    /// True once the first pod list has been applied.
    has_pod_list: bool,
    /// True during node shutdown, when no new pods are accepted.
    stopping: bool,
}

#[derive(Debug, Clone)]
struct Entry {
    lifecycle: PodLifecycle,
    queue: CommandQueue,
    /// The lifecycle's next wake time. It is cached, so that computing it happens where a panic is caught.
    wake: Option<Duration>,
    /// The objects that the pod's spec references.
    references: References,
    /// The Pod, if it was treated as removed but turned out to exist. It is added again after teardown.
    pod_to_readd: Option<Arc<Pod>>,
    quarantine: Option<Box<Quarantine>>,
    /// Whether the lifecycle now only tears the pod down, without seeing its spec again, which may have caused a panic.
    is_abandoned: bool,
}

impl NodePods {
    /// Creates the state of a node whose pods are not known yet.
    #[must_use]
    pub fn new(settings: Settings, allocatable: Resources) -> Self {
        Self {
            settings,
            allocatable,
            pods: BTreeMap::new(),
            pods_to_readd: Vec::new(),
            has_pod_list: false,
            stopping: false,
        }
    }

    /// Applies the full pod list. Unlisted pods are treated as removed. `on_disk` holds the pods found on disk at
    /// startup.
    pub fn list(
        &mut self,
        now: Now,
        pods: Vec<Arc<Pod>>,
        mut on_disk: BTreeMap<String, RecoveredState>,
        out: &mut Vec<NodeCommand>,
    ) {
        let listed: BTreeSet<&str> = pods.iter().map(|pod| uid_of(pod)).collect();
        let absent = self.pods.keys().filter(|uid| !listed.contains(uid.as_str()));
        for uid in absent.cloned().collect::<Vec<_>>() {
            self.step(now, &uid, PodEvent::Removed, out);
        }
        // Add recovered pods first, so that admission of new pods accounts for them.
        let (recovered_pods, others): (Vec<_>, Vec<_>) =
            pods.into_iter().partition(|pod| on_disk.contains_key(uid_of(pod)));
        for pod in recovered_pods {
            if let Some(recovered) = on_disk.remove(uid_of(&pod)) {
                self.begin(now, pod, Some(recovered), out);
            }
        }
        for pod in others {
            self.update_pod(now, pod, out);
        }
        // The remaining records have no Pod, so their pods are torn down.
        for (record, _) in on_disk.into_values() {
            let mut commands = Vec::new();
            let lifecycle =
                PodLifecycle::orphan(&record, self.settings.clone(), now, &mut commands);
            self.insert(Entry::new(lifecycle), commands, out);
        }
        self.admit_resizes(now, out);
        self.has_pod_list = true;
    }

    /// Applies the current version of a Pod bound to this node.
    pub fn update_pod(&mut self, now: Now, pod: Arc<Pod>, out: &mut Vec<NodeCommand>) {
        let name = (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref());
        self.remove_others(now, name, Some(uid_of(&pod)), out);
        let uid = uid_of(&pod).to_owned();
        if self.pods.contains_key(&uid) {
            self.step(now, &uid, PodEvent::Desired(pod), out);
            return;
        }
        self.begin(now, pod, None, out);
    }

    /// Returns and clears the list of pods that were torn down because a stale pod list omitted them, although they
    /// still exist. The caller must add them again. Such a list can occur after a power loss, when a store member
    /// starts from slightly stale state.
    pub fn take_pods_to_readd(&mut self) -> Vec<Arc<Pod>> {
        std::mem::take(&mut self.pods_to_readd)
    }

    /// Removes the pod with this name, which is no longer bound to this node.
    pub fn remove(&mut self, now: Now, namespace: &str, name: &str, out: &mut Vec<NodeCommand>) {
        self.remove_others(now, (Some(namespace), Some(name)), None, out);
    }

    /// Notifies the pods that `refer` to a changed object in this namespace.
    pub fn refresh(
        &mut self,
        now: Now,
        namespace: &str,
        refer: impl Fn(&References) -> bool,
        out: &mut Vec<NodeCommand>,
    ) {
        self.step_all(now, &PodEvent::ReferencesChanged, out, |entry| {
            let metadata = &entry.lifecycle.pod().metadata;
            metadata.namespace.as_deref() == Some(namespace) && refer(&entry.references)
        });
    }

    /// Handles a ClusterTrustBundle change.
    pub fn refresh_trust(&mut self, now: Now, out: &mut Vec<NodeCommand>) {
        self.step_all(now, &PodEvent::ReferencesChanged, out, |entry| {
            entry.references.trust_bundles
        });
    }

    /// Handles a change of the node's addresses.
    pub fn set_addresses(&mut self, now: Now, addresses: Vec<IpAddr>, out: &mut Vec<NodeCommand>) {
        self.settings.host_addresses.clone_from(&addresses);
        self.step_all(now, &PodEvent::NodeAddressesChanged { addresses }, out, |_| true);
    }

    /// Handles a command result. Results for unknown pods are ignored.
    pub fn handle_result(
        &mut self,
        now: Now,
        uid: &str,
        result: CommandResult,
        out: &mut Vec<NodeCommand>,
    ) {
        match result {
            CommandResult::Event(event) => self.step(now, uid, event, out),
            CommandResult::Panicked(command, panic) => {
                self.command_panicked(now, uid, (*command, panic), out);
            }
            CommandResult::Done(dispatch) => {
                let Some(entry) = self.pods.get_mut(uid) else { return };
                let mut unblocked = Vec::new();
                entry.queue.done(dispatch, &mut unblocked);
                emit(uid, unblocked, out);
                self.drop_if_gone(uid);
            }
        }
    }

    /// Handles expired timers; see [`Self::next_wake`].
    pub fn tick(&mut self, now: Now, out: &mut Vec<NodeCommand>) {
        self.step_all(now, &PodEvent::Tick, out, |entry| {
            entry.next_wake().is_some_and(|at| at <= now.monotonic)
        });
    }

    /// Stops the selected pods, with grace periods capped at `limit`, and accepts no new pods.
    pub fn stop(
        &mut self,
        now: Now,
        limit: Duration,
        is_selected: impl Fn(&Pod) -> bool,
        out: &mut Vec<NodeCommand>,
    ) {
        self.stopping = true;
        self.step_all(now, &PodEvent::NodeStopping { limit }, out, |entry| {
            is_selected(entry.lifecycle.pod())
        });
    }

    /// The monotonic time by which [`Self::tick`] is due.
    #[must_use]
    pub fn next_wake(&self) -> Option<Duration> {
        self.pods.values().filter_map(Entry::next_wake).min()
    }

    /// Looks up a pod by UID.
    #[must_use]
    pub fn get(&self, uid: &str) -> Option<&PodLifecycle> {
        self.pods.get(uid).map(|entry| &entry.lifecycle)
    }

    /// Looks up a pod by name, excluding pods removed from the API.
    #[must_use]
    pub fn find(&self, namespace: &str, name: &str) -> Option<&PodLifecycle> {
        let lifecycles = self.pods.values().map(|entry| &entry.lifecycle);
        lifecycles.filter(|lifecycle| !lifecycle.removed).find(|lifecycle| {
            let metadata = &lifecycle.pod().metadata;
            metadata.namespace.as_deref() == Some(namespace)
                && metadata.name.as_deref() == Some(name)
        })
    }

    /// The number of pods in any state.
    #[must_use]
    pub fn count(&self) -> usize {
        self.pods.len()
    }

    /// Whether the first pod list has been applied.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.has_pod_list
    }

    /// The pods that a node shutdown must still wait for.
    pub fn unstopped(&self) -> impl Iterator<Item = &Arc<Pod>> {
        let unstopped = |entry: &&Entry| !entry.lifecycle.is_at_rest() || !entry.queue.is_idle();
        let active = self.pods.values().filter(|entry| entry.quarantine.is_none());
        active.filter(unstopped).map(|entry| entry.lifecycle.pod())
    }

    /// The allocatable resources and current usage, for admission.
    fn capacity(&self) -> NodeAllocatable {
        let mut used = Usage::default();
        for entry in self.pods.values().filter(|entry| entry.lifecycle.holds_resources()) {
            used.add(entry.lifecycle.pod());
        }
        NodeAllocatable { allocatable: self.allocatable.clone(), used }
    }

    /// Adds a new pod or adopts a recovered one.
    fn begin(
        &mut self,
        now: Now,
        pod: Arc<Pod>,
        recovered: Option<RecoveredState>,
        out: &mut Vec<NodeCommand>,
    ) {
        match self.create(now, &pod, recovered.as_ref()) {
            Ok((entry, commands)) => self.insert(entry, commands, out),
            Err(panic) => self.begin_suspended(now, (pod, recovered), &panic, out),
        }
    }

    /// Creates a pod's entry, and returns it with the first commands to run.
    fn create(
        &self,
        now: Now,
        pod: &Arc<Pod>,
        recovered: Option<&RecoveredState>,
    ) -> Result<(Entry, Vec<PodCommand>), Panic> {
        contain(COMPONENT, || {
            let pod = Arc::clone(pod);
            let settings = self.settings.clone();
            let mut commands = Vec::new();
            let lifecycle = match recovered.cloned() {
                Some(recovered) => {
                    PodLifecycle::adopt(pod, settings, recovered, now, &mut commands)
                }
                None => {
                    let admission = admit(&pod, &self.capacity());
                    PodLifecycle::new(pod, settings, admission, now, &mut commands)
                }
            };
            (Entry::new(lifecycle), commands)
        })
    }

    fn insert(&mut self, mut entry: Entry, commands: Vec<PodCommand>, out: &mut Vec<NodeCommand>) {
        if !self.stopping {
            let uid = uid_of(entry.lifecycle.pod()).to_owned();
            entry.enqueue(&uid, commands, out);
            self.pods.insert(uid, entry);
        }
    }

    /// Delivers an event to a pod. Re-evaluates pending resizes if the event may have changed them or the node's free
    /// capacity.
    fn step(&mut self, now: Now, uid: &str, event: PodEvent, out: &mut Vec<NodeCommand>) {
        let holds_resources =
            |node: &Self| node.get(uid).is_some_and(PodLifecycle::holds_resources);
        let held_resources = holds_resources(self);
        let may_resize = matches!(event, PodEvent::Desired(_) | PodEvent::Resized(_));
        self.deliver(now, uid, event, out);
        if may_resize || held_resources != holds_resources(self) {
            self.admit_resizes(now, out);
        }
    }

    /// Evaluates pending resizes in priority order. Resources that one pod frees can go to another.
    fn admit_resizes(&mut self, now: Now, out: &mut Vec<NodeCommand>) {
        let mut any_granted = true;
        while any_granted {
            any_granted = false;
            let active = self.pods.values().filter(|entry| entry.quarantine.is_none());
            let resizes = active.filter_map(|entry| entry.lifecycle.requested_resize());
            let mut resizes: Vec<_> = resizes.cloned().collect();
            resizes.sort_by_key(|pod| {
                Reverse(pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0))
            });
            for resized in resizes {
                let Some(lifecycle) = self.get(uid_of(&resized)) else { continue };
                let decision = contain(COMPONENT, || {
                    resize::admit_resize(lifecycle.pod(), &resized, &self.capacity())
                })
                .unwrap_or_else(|panic| {
                    Err(Rejection {
                        reason: "Infeasible".to_owned(),
                        message: panic.event_message(),
                    })
                });
                any_granted |= decision.is_ok();
                self.deliver(now, uid_of(&resized), PodEvent::ResizeAdmission(decision), out);
            }
        }
    }

    /// Passes an event to one pod, retries or tears it down if it is quarantined, and drops it once it is gone.
    fn deliver(&mut self, now: Now, uid: &str, event: PodEvent, out: &mut Vec<NodeCommand>) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        // A pod that was treated as removed but still exists is added again after its teardown.
        if let PodEvent::Desired(pod) = &event {
            entry.pod_to_readd = entry.lifecycle.removed.then(|| Arc::clone(pod));
        } else if matches!(event, PodEvent::Removed) {
            entry.pod_to_readd = None;
        }
        let is_retry_due = entry
            .quarantine
            .as_ref()
            .is_some_and(|quarantine| quarantine.is_retry_triggered_by(&event));
        entry.handle_event(now, event, out);
        if is_retry_due {
            self.retry(now, uid, out);
        }
        if let Some(entry) = self.pods.get_mut(uid) {
            entry.abandon_if_ending(now, out);
        }
        self.drop_if_gone(uid);
    }

    fn step_all(
        &mut self,
        now: Now,
        event: &PodEvent,
        out: &mut Vec<NodeCommand>,
        concerned: impl Fn(&Entry) -> bool,
    ) {
        let concerned = self.pods.iter().filter(|(_, entry)| concerned(entry));
        for uid in concerned.map(|(uid, _)| uid.clone()).collect::<Vec<_>>() {
            self.step(now, &uid, event.clone(), out);
        }
    }

    /// Removes pods with this namespace and name but a different UID, which no longer exist in the API.
    fn remove_others(
        &mut self,
        now: Now,
        name: (Option<&str>, Option<&str>),
        present: Option<&str>,
        out: &mut Vec<NodeCommand>,
    ) {
        self.step_all(now, &PodEvent::Removed, out, |entry| {
            let metadata = &entry.lifecycle.pod().metadata;
            (metadata.namespace.as_deref(), metadata.name.as_deref()) == name
                && metadata.uid.as_deref() != present
        });
    }

    fn drop_if_gone(&mut self, uid: &str) {
        let gone = |entry: &Entry| entry.lifecycle.is_gone() && entry.queue.is_idle();
        if self.pods.get(uid).is_some_and(gone) {
            self.pods_to_readd.extend(self.pods.remove(uid).and_then(|entry| entry.pod_to_readd));
        }
    }
}

impl Entry {
    fn new(lifecycle: PodLifecycle) -> Self {
        Self {
            references: references_of(lifecycle.pod()),
            wake: lifecycle.next_wake(),
            lifecycle,
            queue: CommandQueue::default(),
            pod_to_readd: None,
            quarantine: None,
            is_abandoned: false,
        }
    }

    fn enqueue(&mut self, uid: &str, commands: Vec<PodCommand>, out: &mut Vec<NodeCommand>) {
        let mut ready = Vec::new();
        for command in commands {
            self.queue.push(command, &mut ready);
        }
        emit(uid, ready, out);
    }
}

fn emit(uid: &str, commands: Vec<PodCommand>, out: &mut Vec<NodeCommand>) {
    out.extend(commands.into_iter().map(|command| NodeCommand { uid: uid.to_owned(), command }));
}

fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn references_of(pod: &Pod) -> References {
    // An object decoded from JSON always serializes.
    References::from_pod_spec(&podium_types::to_value(&pod.spec).unwrap_or_default())
}

#[cfg(test)]
mod tests;
