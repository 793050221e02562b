//! Deployments whose pods may finish, like the services of a Compose file that have no restart policy.
//!
//! With [`FINISH_ON_SUCCESS`], a ReplicaSet does not replace a pod that has succeeded. Once all have, the Deployment is
//! scaled to zero, so that it stays finished when the pods are deleted. Scaling it up starts it again.

use podium_types::Step;
use podium_types::k8s::api::apps::v1::{Deployment, ReplicaSet};
use podium_types::stack_annotations::{self, FINISH_ON_SUCCESS, FINISHED_REPLICAS};
use serde_json::json;

use super::replica_sets::ReplicaSets;
use crate::cache::Cache;
use crate::object::Object;
use crate::pod::{Phase, Pod};

/// Lists the pods that have finished the work of a replica. A pod that was deleted or evicted has not, whatever its exit
/// code.
pub(crate) fn list_finished<'a>(cache: &'a Cache, set: &ReplicaSet) -> Vec<&'a Pod> {
    let template = set.spec.template.as_ref().and_then(|template| template.metadata.as_ref());
    if !template.is_some_and(|metadata| stack_annotations::is_true(metadata, FINISH_ON_SUCCESS)) {
        return Vec::new();
    }
    let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
    let uid = set.metadata.uid.as_deref().unwrap_or_default();
    let pods = cache.pod_counts_of(namespace, uid).flat_map(|(_, counts)| counts.pods());
    pods.map(|pod| &**pod)
        .filter(|pod| pod.phase == Phase::Succeeded && !pod.terminating())
        .collect()
}

/// Returns the steps that record the end of a Deployment, or that prepare its next start. They precede any rollout.
pub(super) fn plan(
    cache: &Cache,
    object: &Object,
    deployment: &Deployment,
    sets: &ReplicaSets,
) -> Vec<Step> {
    let replicas = deployment.spec.replicas.unwrap_or(1);
    if replicas == 0 || object.terminating() {
        return Vec::new();
    }
    let build_patch = |recorded: Option<i32>, replicas: i32| {
        let annotations = json!({FINISHED_REPLICAS: recorded.map(|count| count.to_string())});
        let metadata = json!({"resourceVersion": deployment.metadata.resource_version, "annotations": annotations});
        let patch = json!({"metadata": metadata, "spec": {"replicas": replicas}});
        Step::Patch { key: (*object.key).clone(), subresource: None, patch }
    };
    let annotations = deployment.metadata.annotations.as_ref();
    if annotations.is_some_and(|annotations| annotations.contains_key(FINISHED_REPLICAS)) {
        let existing = sets.all().filter_map(|set| set.before.as_deref());
        let finished = existing.flat_map(|set| list_finished(cache, set));
        return finished.map(Pod::delete).chain([build_patch(None, replicas)]).collect();
    }
    let current = sets.new.as_ref().and_then(|set| set.before.as_deref());
    let finished_count = current.map_or(0, |set| list_finished(cache, set).len());
    // An update whose new pods exit at once must not stop the old ones that still serve.
    let is_finished = sets.old_pods() == 0
        && usize::try_from(replicas).is_ok_and(|replicas| finished_count >= replicas);
    if is_finished { vec![build_patch(Some(replicas), 0)] } else { Vec::new() }
}
