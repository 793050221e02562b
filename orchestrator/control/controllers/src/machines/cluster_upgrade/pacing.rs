//! Paces maintenance by the workloads' pods, with or without a PodDisruptionBudget: each workload gives up its next pod
//! only once the previous one has been replaced, and the next machine waits until all have their earlier size.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Node;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::ownership::{DEPTH_MAX, MAINTENANCE_WAIT};
use podium_types::problem::UpgradeWait;
use podium_types::time::parse_period;

use crate::cache::Cache;
use crate::object::{Object, Typed as _};
use crate::pod::Pod;

/// How long a drain waits for an operator to create a pod again. Some do that only after the reboot.
const RECREATION_LIMIT: Duration = Duration::from_mins(2);
/// After this time, `podium why` reports the wait as a warning.
const OVERDUE_AFTER: Duration = Duration::from_mins(5);

const SKIP_WAITS: &str = "podium.dev/skip-workload-waits";

/// The number of serving pods before the drain, by the UID of their workload.
pub(super) type Baseline = BTreeMap<String, usize>;

pub(super) fn measure(cache: &Cache, node: &str) -> Baseline {
    let workloads = cache.pods_on(node).filter_map(|pod| cache.workload_of(pod));
    let workloads: BTreeMap<&str, &Object> =
        workloads.map(|workload| (workload.uid(), workload)).collect();
    let count = |(uid, workload): (&str, _)| {
        (uid.to_owned(), Members::list(cache, workload).count_serving())
    };
    workloads.into_iter().map(count).collect()
}

/// One step of the maintenance of a machine.
#[derive(Clone, Copy)]
pub(super) struct Pace<'a> {
    pub(super) cache: &'a Cache,
    pub(super) baseline: &'a Baseline,
    /// The time since the step began.
    pub(super) waited: Duration,
    /// If so, a pod that fits no other node is not waited for, because it starts only after the uncordon.
    pub(super) is_cordoned: bool,
    /// The result of [`skips_waits`].
    pub(super) is_skipped: bool,
}

/// Whether the user has ended the waits of an upgrade or a MachineOperation. The annotation has the generation, so that
/// it does not apply to a later upgrade.
pub(super) fn skips_waits(metadata: &ObjectMeta) -> bool {
    let value = metadata.annotations.as_ref().and_then(|annotations| annotations.get(SKIP_WAITS));
    value.is_some_and(|value| *value == metadata.generation.unwrap_or_default().to_string())
}

impl<'a> Pace<'a> {
    /// Chooses which of the `allowed` pods (keys and UIDs) to evict now: at most one ready pod per workload, and none
    /// while that workload waits for a replacement. Also returns the first such wait.
    pub(super) fn select_evictions(
        self,
        mut allowed: Vec<(ObjectKey, String)>,
    ) -> (Vec<(ObjectKey, String)>, Option<String>) {
        let mut taken = BTreeSet::new();
        let mut first_wait = None;
        allowed.retain(|(key, _)| {
            let ready_pod = self.cache.get::<Pod>(key).filter(|pod| pod.ready());
            let workload = ready_pod.and_then(|pod| self.cache.workload_of(pod));
            let Some(workload) = workload.filter(|workload| !self.has_expired(workload)) else {
                return true;
            };
            if !taken.insert(workload.uid()) {
                return false;
            }
            let Some(wait) = self.describe_wait(workload) else { return true };
            first_wait.get_or_insert(wait);
            false
        });
        (allowed, first_wait)
    }

    /// Describes the first workload that has fewer serving pods than before.
    pub(super) fn find_wait(self) -> Option<String> {
        let mut workloads = self.baseline.keys().filter_map(|uid| self.cache.by_uid(uid));
        workloads.find_map(|workload| self.describe_wait(workload))
    }

    fn describe_wait(self, workload: &Object) -> Option<String> {
        let before = *self.baseline.get(workload.uid())?;
        let members = Members::list(self.cache, workload);
        let serving = members.count_serving();
        if serving >= before || workload.terminating() || self.has_expired(workload) {
            return None;
        }
        let mut unready = members.pods.iter().filter(|pod| !is_serving(pod));
        let awaited = unready.find(|pod| !self.is_cordoned || can_start(pod));
        let expected = members.desired.map_or(before, |desired| desired.min(before));
        let may_be_recreated = !self.is_cordoned || self.may_recreate_before_reboot(&members);
        let lacks_pod = members.pods.len() < expected && may_be_recreated;
        if awaited.is_none() && !lacks_pod {
            return None;
        }
        let ObjectKey { resource, namespace, name } = &*workload.key;
        // kubectl ignores the namespace of a cluster-scoped object.
        let namespace = if namespace.is_empty() { "default" } else { namespace };
        let [kind, ready, expected] =
            &[resource.to_string(), serving.to_string(), before.to_string()];
        let wait = if self.waited < OVERDUE_AFTER {
            UpgradeWait::Members { kind, name, namespace, ready, expected }
        } else {
            UpgradeWait::MembersOverdue { kind, name, namespace, ready, expected }
        };
        let detail = awaited.map_or_else(
            || "a pod has not been created again".to_owned(),
            |pod| format!("pod {}/{} is not ready", pod.key.namespace, pod.key.name),
        );
        let note = match self.find_limit(workload) {
            Some(limit) if parse_limit(limit).is_none() => {
                format!("; its label {MAINTENANCE_WAIT} is no period such as 10m")
            }
            Some(_) | None => String::new(),
        };
        Some(format!("{wait}: {detail}{note}"))
    }

    /// A StatefulSet or an operator may create a pod only after an earlier one has started, and that needs a node.
    fn may_recreate_before_reboot(self, members: &Members<'_>) -> bool {
        let is_open =
            |node: &Node| node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true));
        self.waited < RECREATION_LIMIT
            && members.pods.iter().all(|pod| can_start(pod))
            && self.cache.all::<Node>().any(|(_, node)| is_open(node))
    }

    fn has_expired(self, workload: &Object) -> bool {
        self.is_skipped
            || self
                .find_limit(workload)
                .and_then(parse_limit)
                .is_some_and(|limit| self.waited >= limit)
    }

    /// Some operators copy their object's labels into selectors, so the namespace may have the label instead.
    fn find_limit<'w>(self, workload: &'w Object) -> Option<&'w str>
    where
        'a: 'w,
    {
        let namespace = self.cache.object(&ObjectKey::of_namespace(&workload.key.namespace));
        let mut holders = [workload].into_iter().chain(namespace);
        holders.find_map(|holder| holder.metadata.labels.get(MAINTENANCE_WAIT)).map(String::as_str)
    }
}

fn parse_limit(text: &str) -> Option<Duration> {
    if text == "0" { Some(Duration::ZERO) } else { parse_period(text) }
}

/// The unfinished pods of a workload.
struct Members<'a> {
    pods: Vec<&'a Pod>,
    /// The number of pods that its built-in controllers want. `None` if an operator creates them.
    desired: Option<usize>,
}

impl<'a> Members<'a> {
    fn list(cache: &'a Cache, workload: &'a Object) -> Self {
        // A DaemonSet wants no more pods than it has.
        let is_daemon_set = workload.type_names().1 == "DaemonSet";
        let mut members = Self { pods: Vec::new(), desired: is_daemon_set.then_some(0) };
        let mut owners = vec![workload];
        for _ in 0..DEPTH_MAX {
            let mut next = Vec::new();
            for owner in owners {
                members.add_replicas(owner);
                let is_controlled = |dependent: &&Object| {
                    dependent
                        .metadata
                        .controller()
                        .is_some_and(|controller| *controller.uid == *owner.uid())
                };
                for dependent in cache.dependents(owner.uid()).filter(is_controlled) {
                    match Pod::from_view(&dependent.view) {
                        Some(pod) if pod.finished() || pod.spec.is_never_restarted => {}
                        Some(pod) => members.pods.push(pod),
                        None if ["Job", "DaemonSet"].contains(&dependent.type_names().1) => {}
                        None => next.push(dependent),
                    }
                }
            }
            owners = next;
        }
        members
    }

    /// A Deployment's replicas are those of its ReplicaSets.
    fn add_replicas(&mut self, owner: &Object) {
        if let Some(replicas) =
            owner.view.replicas().filter(|_| owner.type_names().1 != "Deployment")
        {
            let replicas = usize::try_from(replicas).unwrap_or_default();
            self.desired = Some(self.desired.unwrap_or_default().saturating_add(replicas));
        }
    }

    fn count_serving(&self) -> usize {
        self.pods.iter().filter(|pod| is_serving(pod)).count()
    }
}

fn can_start(pod: &Pod) -> bool {
    pod.conditions().iter().all(|condition| condition.reason.as_deref() != Some("Unschedulable"))
}

fn is_serving(pod: &Pod) -> bool {
    pod.ready() && !pod.terminating()
}
