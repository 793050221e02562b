//! Paces a drain for workloads without a PodDisruptionBudget: each gives up its next pod only once the previous one has
//! been replaced.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::{ObjectKey, Step};

use crate::cache::Cache;
use crate::pod::Pod;

/// The number of serving pods before the drain, by the UID of their controller.
pub(super) type Baseline = BTreeMap<String, usize>;

pub(super) fn measure(cache: &Cache, node: &str) -> Baseline {
    let pods = cache
        .pods_on(node)
        .filter(|pod| pod.metadata.owners.iter().all(|owner| owner.kind != "Job"));
    pods.filter_map(|pod| find_controller(pod))
        .map(|owner| (owner.to_owned(), count_serving(cache, owner)))
        .collect()
}

/// Chooses which of the `allowed` pods (keys and UIDs) to evict now: at most one ready pod per workload, and none while
/// that workload waits for a replacement pod.
pub(super) fn select_evictions(
    cache: &Cache,
    baseline: &Baseline,
    allowed: Vec<(ObjectKey, String)>,
) -> Vec<Step> {
    let mut owners = BTreeSet::new();
    let mut evictions = Vec::new();
    for (key, uid) in allowed {
        let ready_pod = cache.get::<Pod>(&key).filter(|pod| pod.ready());
        if let Some(owner) = ready_pod.and_then(|pod| find_controller(pod)) {
            let awaits_replacement =
                list_missing(cache, baseline, owner).into_iter().any(can_start);
            if awaits_replacement || !owners.insert(owner) {
                continue;
            }
        }
        evictions.push(Step::Evict { pod: key, uid });
    }
    evictions
}

/// Names a pod, among those that `counts` accepts, of a workload that has fewer serving pods than before.
pub(super) fn find_unready(
    cache: &Cache,
    baseline: &Baseline,
    counts: fn(&Pod) -> bool,
) -> Option<String> {
    let pod = baseline
        .keys()
        .flat_map(|owner| list_missing(cache, baseline, owner))
        .find(|pod| counts(pod))?;
    Some(format!("pod {}/{} is not ready", pod.key.namespace, pod.key.name))
}

/// A pod that fits no other node starts only after the reboot.
pub(super) fn can_start(pod: &Pod) -> bool {
    pod.conditions().iter().all(|condition| condition.reason.as_deref() != Some("Unschedulable"))
}

fn list_missing<'a>(cache: &'a Cache, baseline: &Baseline, owner: &'a str) -> Vec<&'a Pod> {
    let is_short = baseline.get(owner).is_some_and(|before| count_serving(cache, owner) < *before);
    cache
        .dependents_of::<Pod>(owner)
        .map(|(_, pod)| &**pod)
        .filter(|pod| is_short && !pod.finished() && !is_serving(pod))
        .collect()
}

fn count_serving(cache: &Cache, owner: &str) -> usize {
    cache.dependents_of::<Pod>(owner).filter(|(_, pod)| is_serving(pod)).count()
}

fn is_serving(pod: &Pod) -> bool {
    pod.ready() && !pod.terminating()
}

fn find_controller(pod: &Pod) -> Option<&str> {
    pod.metadata
        .owners
        .iter()
        .find(|owner| owner.controller == Some(true))
        .map(|owner| owner.uid.as_ref())
}
