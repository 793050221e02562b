//! The finalizer that keeps a pod until its Job has counted it, and its removal from pods that no Job will count.

use podium_types::k8s::api::batch::v1::Job;
use podium_types::{Now, ObjectKey, Step};
use serde_json::json;

use super::terminal_condition;
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::Pod;

pub(super) const TRACKING: &str = "batch.kubernetes.io/job-tracking";

/// Removes the Job tracking finalizer from orphaned pods. Keyed by pod.
#[derive(Debug, Clone, Copy, Default)]
pub struct JobPodRelease;

impl Controller for JobPodRelease {
    fn name(&self) -> &'static str {
        "job-pod-release"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let has_stopped = |job: &&Object| {
            is_counting_job(job) && !change.after.as_ref().is_some_and(is_counting_job)
        };
        let stopped_job = change.before.iter().filter(has_stopped);
        let released =
            stopped_job.flat_map(|job| cache.dependents_of::<Pod>(job.uid())).map(|(_, pod)| pod);
        let pods = released.chain(change.after::<Pod>()).filter(|pod| is_orphaned(cache, pod));
        pods.map(|pod| (*pod.key).clone()).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let pod = cache.get::<Pod>(key).filter(|pod| is_orphaned(cache, pod));
        Plan::from_steps(pod.map(|pod| remove_tracking_finalizer(pod)).into_iter().collect())
    }
}

pub(super) fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.has_finalizer(TRACKING)
}

/// The step that adds the tracking finalizer, conditional on the pod's resourceVersion.
pub(super) fn add_tracking_finalizer(pod: &Pod) -> Step {
    patch_finalizers(pod, Some(TRACKING))
}

/// The step that removes the tracking finalizer, conditional on the pod's resourceVersion.
pub(super) fn remove_tracking_finalizer(pod: &Pod) -> Step {
    patch_finalizers(pod, None)
}

/// Sets a pod's finalizers to those of other controllers, followed by `tracking`.
fn patch_finalizers(pod: &Pod, tracking: Option<&str>) -> Step {
    let others = pod
        .metadata
        .finalizers
        .iter()
        .map(String::as_str)
        .filter(|finalizer| *finalizer != TRACKING);
    let all: Vec<&str> = others.chain(tracking).collect();
    let patch = json!({"metadata": {
        "uid": pod.metadata.uid, "resourceVersion": pod.revision.to_string(),
        "finalizers": Some(all).filter(|all| !all.is_empty()),
    }});
    Step::Patch { key: (*pod.key).clone(), subresource: None, patch }
}

/// Whether an object is a Job that still counts its finished pods in its status.
fn is_counting_job(object: &Object) -> bool {
    !object.terminating()
        && Job::from_view(&object.view).is_some_and(|job| terminal_condition(job).is_none())
}

fn is_orphaned(cache: &Cache, pod: &Pod) -> bool {
    let tracks_pod = |job: &Object| job.key.namespace == pod.key.namespace && is_counting_job(job);
    is_tracked(pod) && !cache.by_uid(&pod.pod_class.controller).is_some_and(tracks_pod)
}
