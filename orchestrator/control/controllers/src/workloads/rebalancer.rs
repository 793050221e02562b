//! Pod rebalancer (comparable to the Kubernetes descheduler): spreads Deployment pods onto new or recovered nodes.
//!
//! A pod is evicted if the scheduler would put its replacement on such a node, and that node has at least two fewer of
//! the Deployment's pods. One pod per Deployment moves at a time, only while all are available, and within the
//! PodDisruptionBudget. Only pods created before the node became Ready move, so none moves twice and rebalancing
//! terminates. Pods with node-local storage stay.

use std::cmp::Reverse;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::feature_annotations::REBALANCE;
use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::k8s::api::core::v1::Node;
use podium_types::{Now, ObjectKey, Severity, Step};

use crate::cache::{Cache, Change, NodeInfo, PodCounts};
use crate::controller::Controller;
use crate::machines::node_lifecycle::condition;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::{Pod, elapsed};
use crate::scheduler;
use crate::workload::annotation;
use crate::workloads::disruption::EvictionBudget;

const COMPONENT: &str = "rebalancer";
/// The time a node must stay Ready before it receives pods, since it may fail again.
const PROBATION: Duration = Duration::from_secs(300);
/// The time after which a node no longer counts as new.
const NEW_NODE_PERIOD: Duration = Duration::from_secs(3600);
/// The interval between passes; roughly a pod's time to start and become ready.
const INTERVAL: Duration = Duration::from_secs(15);
/// Deployments examined per pass, round-robin. Each costs a scheduler scan of all nodes.
const BATCH_SIZE: usize = 16;

#[derive(Debug, Clone, Copy, Default)]
pub struct Rebalancer;

impl Controller for Rebalancer {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        let [before, after] =
            [change.before::<Node>(), change.after()].map(|node| ready_since(node?));
        let has_become_ready = after.is_some() && after != before;
        if has_become_ready { vec![ObjectKey::new(Node::RESOURCE, "", "")] } else { Vec::new() }
    }

    fn scan_size(&self, cache: &Cache, _: &ObjectKey) -> usize {
        cache.nodes().count()
    }

    fn plan(&self, cache: &Cache, _: &ObjectKey, now: Now) -> Plan {
        let ready_times = cache.all::<Node>().filter_map(|(_, node)| ready_since(node));
        let ages =
            ready_times.map(|since| elapsed(since, now)).filter(|age| *age < NEW_NODE_PERIOD);
        match ages.max() {
            None => Plan::nothing(),
            Some(age) if age < PROBATION => Plan::wait(PROBATION.saturating_sub(age)),
            Some(_) => rebalance(cache, now),
        }
    }
}

/// Evicts at most one pod of each Deployment in this pass's batch. The batches take turns by the clock.
fn rebalance(cache: &Cache, now: Now) -> Plan {
    let mut plan = Plan::wait(INTERVAL);
    let mut budget = EvictionBudget::default();
    let movable = cache
        .all::<Deployment>()
        .filter_map(|(_, deployment)| find_movable_pods(cache, deployment, now));
    let with_colocated_pods: Vec<&PodCounts> =
        movable.filter(|group_counts| group_counts.nodes().any(|(_, pods)| pods > 1)).collect();
    let batches = with_colocated_pods.len().div_ceil(BATCH_SIZE).max(1);
    let batch = now.monotonic.div_duration_f64(INTERVAL) as usize % batches;
    for group_counts in with_colocated_pods.into_iter().skip(batch * BATCH_SIZE).take(BATCH_SIZE) {
        let Some((pod, target)) = find_move(cache, group_counts, now) else { continue };
        let (Some(object), Ok(())) = (cache.object(&pod.key), budget.take(cache, pod)) else {
            continue;
        };
        let message =
            format!("Evicted from node {} to spread its workload to {}", pod.node, target.name);
        plan.push_with_event(
            Step::Evict { pod: (*pod.key).clone(), uid: object.uid().to_owned() },
            object.build_event(COMPONENT, Severity::Normal, "Rebalanced", message),
        );
    }
    plan
}

/// The pods of a Deployment that is stable and eligible for rebalancing.
fn find_movable_pods<'a>(
    cache: &'a Cache,
    deployment: &'a Deployment,
    now: Now,
) -> Option<&'a PodCounts> {
    let metadata = &deployment.metadata;
    let spec = &deployment.spec;
    let pod = spec.template.spec.as_ref().filter(|pod| pod.node_name.is_none())?;
    let mut volumes = pod.volumes.iter().flatten();
    let has_local_storage = volumes.any(|volume| {
        volume.empty_dir.is_some() || volume.host_path.is_some() || volume.ephemeral.is_some()
    });
    if has_local_storage
        || spec.paused == Some(true)
        || annotation(metadata, REBALANCE) == Some("false")
    {
        return None;
    }
    let sets = cache
        .dependents(metadata.uid.as_ref()?)
        .filter(|object| object.key.resource == ReplicaSet::RESOURCE);
    let pod_groups = sets.flat_map(|set| cache.pod_counts_of(&set.key.namespace, set.uid()));
    let mut pod_groups = pod_groups
        .map(|(_, group_counts)| group_counts)
        .filter(|group_counts| group_counts.active + group_counts.terminating > 0);
    let group_counts = pod_groups.next()?;
    // A second group of pods means that a rollout is in progress.
    if pod_groups.next().is_some() {
        return None;
    }
    let min_ready =
        Duration::from_secs(spec.min_ready_seconds.unwrap_or_default().try_into().ok()?);
    let (available, _) = group_counts.available(min_ready, now);
    let desired = usize::try_from(spec.replicas?).ok()?;
    (group_counts.active + group_counts.terminating == desired && available == desired)
        .then_some(group_counts)
}

/// Returns the oldest pod on the most loaded node, and the node to move it to, if a move is worthwhile.
fn find_move<'a>(
    cache: &'a Cache,
    group_counts: &'a PodCounts,
    now: Now,
) -> Option<(&'a Pod, &'a NodeInfo)> {
    // Each node as `(pod count, name)`. Of equally loaded nodes, the first by name is the maximum.
    let counts = || {
        group_counts.nodes().map(|(id, pods)| (pods, Reverse(&cache.nodes().node_info(id).name)))
    };
    let (source_pods, Reverse(source)) = counts().max()?;
    let on_source = group_counts.pods().filter(|pod| pod.active() && pod.node == *source);
    let pod = on_source
        .min_by_key(|pod| pod.metadata.created)
        .filter(|pod| pod.spec.scheduler.is_empty())?;
    let target = scheduler::next_node(cache, pod)?;
    let since = ready_since(target.node.as_ref()?)?;
    let is_target_new =
        pod.metadata.created < since && (PROBATION..NEW_NODE_PERIOD).contains(&elapsed(since, now));
    let target_pods = counts().find(|(_, name)| *name.0 == target.name).map_or(0, |(pods, _)| pods);
    (is_target_new && target_pods + 2 <= source_pods).then_some((&**pod, target))
}

fn ready_since(node: &Node) -> Option<Timestamp> {
    let ready = condition::ready(node).filter(|ready| ready.status == "True")?;
    Some(ready.last_transition_time.as_ref()?.0)
}
