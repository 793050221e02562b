//! Controller invariants, checked after every write.

use std::collections::{BTreeMap, BTreeSet};

use podium_controllers::Cache;
use podium_controllers::driver::Call;
use podium_controllers::pod::Pod;
use podium_pod_lifecycle::resources::{Usage, allocatable};
use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step, object};

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invariant {
    /// A bound pod was bound again.
    BoundOnce(ObjectKey),
    /// A node was overcommitted.
    NodeNotOverfull(String),
    /// A Deployment exceeded its replicas plus `maxSurge`.
    WithinSurge(ObjectKey),
    /// A rollout violated `maxUnavailable`.
    StaysAvailable(ObjectKey),
    /// An object went from one controller to another.
    OwnerStays(ObjectKey),
    /// A controller repeated a call that had already succeeded.
    NotRepeated(ObjectKey),
}

#[derive(Debug, Clone, Default)]
pub struct InvariantChecker {
    broken: Vec<Invariant>,
    /// The API calls that succeeded in each key's last reconcile.
    done: BTreeMap<(&'static str, ObjectKey), Vec<Step>>,
    /// Whether to check `maxUnavailable`.
    pub availability: bool,
}

impl InvariantChecker {
    pub fn broken(&self) -> &[Invariant] {
        &self.broken
    }

    /// Checks the calls that a controller requests.
    pub fn asked(
        &mut self,
        (controller, key): (&'static str, &ObjectKey),
        calls: &[Call],
        cache: &Cache,
    ) {
        let done = self.done.remove(&(controller, key.clone())).unwrap_or_default();
        // A created object may have been deleted by another client and be needed again.
        let holds = |step: &Step| match step {
            Step::Create { resource, object } => {
                cache.object(&object::key_of(resource.clone(), object)).is_some()
            }
            Step::Update { .. } | Step::Patch { .. } => false,
            Step::Delete { .. } | Step::Evict { .. } | Step::Bind { .. } => true,
        };
        if calls.iter().any(|call| done.contains(&call.step) && holds(&call.step)) {
            self.broken.push(Invariant::NotRepeated(key.clone()));
        }
    }

    /// Records a controller's completed calls, except Events, which legitimately repeat.
    pub fn done(&mut self, controller: &'static str, key: ObjectKey, steps: Vec<Step>) {
        let lasting = |step: &Step| match step {
            Step::Create { resource, .. } => *resource != resources::EVENTS,
            Step::Update { .. } | Step::Patch { .. } => false,
            Step::Delete { .. } | Step::Evict { .. } | Step::Bind { .. } => true,
        };
        let steps = steps.into_iter().filter(lasting).collect();
        self.done.insert((controller, key), steps);
    }

    /// Captures the state needed to check `step` afterwards.
    pub fn before(&self, step: &Step, cache: &Cache) -> PreviousState {
        let mut before = PreviousState::default();
        match step {
            Step::Bind { pods } => {
                let bound = |key: &ObjectKey| cache.get::<Pod>(key).is_some_and(|pod| pod.bound());
                let keys = pods.iter().map(|binding| &binding.pod);
                before.bound = keys.filter(|key| bound(key)).cloned().collect();
            }
            Step::Delete { key, .. } if key.resource == resources::PODS && self.availability => {
                before.available = available(cache);
            }
            Step::Patch { key, .. } | Step::Update { key, .. } => before.owner = owner(key, cache),
            Step::Create { .. } | Step::Delete { .. } | Step::Evict { .. } => {}
        }
        before
    }

    /// Checks the invariants after `step` was applied or rejected.
    pub fn after(&mut self, step: &Step, before: &PreviousState, cache: &Cache) {
        match step {
            Step::Bind { pods } => {
                self.broken.extend(before.bound.iter().cloned().map(Invariant::BoundOnce));
                let nodes: BTreeSet<&String> = pods.iter().map(|binding| &binding.node).collect();
                nodes.into_iter().for_each(|node| self.node(node, cache));
            }
            Step::Create { resource, .. } if *resource == resources::PODS => self.surge(cache),
            Step::Delete { .. } if !before.available.is_empty() => {
                let after = available(cache);
                for (key, (had, least)) in &before.available {
                    let has = after.get(key).map_or(0, |(has, _)| *has);
                    if has < *had && has < *least {
                        self.broken.push(Invariant::StaysAvailable(key.clone()));
                    }
                }
            }
            Step::Patch { key, .. } | Step::Update { key, .. } => {
                let after = owner(key, cache);
                // A StatefulSet passes a PVC to the pod that it scales away, as in Kubernetes.
                let is_claim = key.resource == resources::PERSISTENT_VOLUME_CLAIMS;
                if !is_claim && before.owner.is_some() && after.is_some() && before.owner != after {
                    self.broken.push(Invariant::OwnerStays(key.clone()));
                }
            }
            Step::Create { .. } | Step::Delete { .. } | Step::Evict { .. } => {}
        }
    }

    fn node(&mut self, name: &str, cache: &Cache) {
        let Some(node) = cache.node(name) else { return };
        let mut usage = Usage::default();
        let pods = cache.pods_on(name).filter(|pod| !pod.finished());
        pods.for_each(|pod| usage.take(&pod.spec.resources));
        let offered = allocatable(node);
        let over = usage.requests.iter().any(|(what, amount)| amount > offered.get(what));
        let pods = i64::try_from(usage.pods).unwrap_or(i64::MAX);
        if over || pods > offered.get("pods") {
            self.broken.push(Invariant::NodeNotOverfull(name.to_owned()));
        }
    }

    fn surge(&mut self, cache: &Cache) {
        for (key, deployment) in cache.all::<Deployment>() {
            let active = pods_of(deployment, cache).filter(|pod| pod.active()).count();
            if i64::try_from(active).unwrap_or(i64::MAX) > bound(deployment, "maxSurge", 1) {
                self.broken.push(Invariant::WithinSurge((**key).clone()));
            }
        }
    }
}

/// The state captured before a step.
#[derive(Debug, Default)]
pub struct PreviousState {
    bound: Vec<ObjectKey>,
    owner: Option<String>,
    available: Available,
}

/// The actual and required available pods of each Deployment.
type Available = BTreeMap<ObjectKey, (i64, i64)>;

fn available(cache: &Cache) -> Available {
    let of = |deployment: &Deployment| {
        let available = pods_of(deployment, cache).filter(|pod| pod.active() && pod.ready());
        let available = i64::try_from(available.count()).unwrap_or(i64::MAX);
        (available, bound(deployment, "maxUnavailable", -1))
    };
    cache.all::<Deployment>().map(|(key, found)| ((**key).clone(), of(found))).collect()
}

fn owner(key: &ObjectKey, cache: &Cache) -> Option<String> {
    cache.object(key)?.metadata.controller().map(|owner| owner.uid.to_string())
}

/// Returns `spec.replicas` plus or minus (by `sign`) the rolling update's `field`. A limit that is not an absolute number counts as 25%.
fn bound(deployment: &Deployment, field: &str, sign: i64) -> i64 {
    let value = serde_json::to_value(&deployment.spec.strategy).unwrap_or_default();
    let bound = value["rollingUpdate"][field].as_i64();
    let replicas = i64::from(deployment.spec.replicas.unwrap_or(1));
    let quarter = if sign > 0 { (replicas + 3) / 4 } else { replicas / 4 };
    replicas + sign * bound.unwrap_or(quarter)
}

/// The pods of all ReplicaSets of a Deployment.
fn pods_of<'a>(
    deployment: &Deployment,
    cache: &'a Cache,
) -> impl Iterator<Item = &'a Pod> + use<'a> {
    let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
    let sets = cache.dependents_of::<ReplicaSet>(uid);
    let sets: Vec<&str> = sets.filter_map(|(_, set)| set.metadata.uid.as_deref()).collect();
    sets.into_iter().flat_map(|uid| cache.dependents_of::<Pod>(uid)).map(|(_, pod)| &**pod)
}
