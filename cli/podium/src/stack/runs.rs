//! Which image digests a workload runs or has run. A tag has moved if it now leads to another. Does no I/O.

use std::collections::BTreeMap;

use super::state::ServiceState;
use crate::cluster::objects::{Pod, Workload};

/// The annotation of a Job with the image ID that it has run. It outlasts the Job's pods.
pub(super) const IMAGE_ID: &str = "podium.dev/stack-image-id";

/// The image of a pod, or of a Job whose pods are gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run {
    /// The UID of the pod or Job.
    pub(super) uid: String,
    /// The image as the spec names it.
    image: String,
    /// `repository@digest`.
    pub(super) image_id: String,
    pub(super) replica_set: Option<String>,
}

/// One check of a workload's image.
pub(super) struct Target<'a> {
    /// `None` if only the pull is checked.
    pub(super) run: Option<Run>,
    /// A pod on the node that is to make the check. A tag may lead to another image on each node.
    pub(super) beside: Option<&'a Pod>,
}

impl Run {
    fn from_pod(pod: &Pod) -> Self {
        let owner = pod.metadata.owner_references.first();
        Self {
            uid: pod.metadata.uid.clone(),
            image: pod.container().image.clone(),
            image_id: read_image_id(pod).to_owned(),
            replica_set: owner
                .filter(|owner| owner.kind == "ReplicaSet")
                .map(|owner| owner.name.clone()),
        }
    }

    /// Whether this run stands for the name `image`, but has another ID than the name has now. After a rollback, the
    /// spec has the ID in place of the name.
    pub(super) fn is_outdated_by(&self, image: &str, image_id: &str) -> bool {
        (self.image == image || self.image == self.image_id) && self.image_id != image_id
    }
}

fn read_image_id(pod: &Pod) -> &str {
    &pod.container_status().image_id
}

/// Returns one check for each digest that the current revision of a live workload runs or has run.
pub(super) fn list_targets<'a>(workload: &'a Workload, pods: &'a [Pod]) -> Vec<Target<'a>> {
    let current = ServiceState::new(workload, pods).pods;
    let mut by_image_id: BTreeMap<&str, &Pod> =
        current.into_iter().map(|pod| (read_image_id(pod), pod)).collect();
    by_image_id.remove("");
    if !by_image_id.is_empty() {
        let to_target = |pod| Target { run: Some(Run::from_pod(pod)), beside: Some(pod) };
        return by_image_id.into_values().map(to_target).collect();
    }
    let mut started =
        pods.iter().filter(|pod| !pod.metadata.is_terminating() && !read_image_id(pod).is_empty());
    let recorded_id = workload.metadata.annotation(IMAGE_ID).unwrap_or_default();
    if recorded_id.is_empty() {
        // Only the pods of an earlier revision have started, as after a failed update.
        let earlier = started.find(|pod| pod.metadata.service() == workload.name());
        return Vec::from_iter(earlier.map(|pod| Target { run: None, beside: Some(pod) }));
    }
    let run = Run {
        uid: workload.metadata.uid.clone(),
        image: workload.image().to_owned(),
        image_id: recorded_id.to_owned(),
        replica_set: None,
    };
    let beside = started.find(|pod| pod.container().image == run.image);
    vec![Target { run: Some(run), beside }]
}

#[cfg(test)]
mod tests {
    use podium_compose::names;
    use serde_json::{Value, json};

    use super::*;
    use crate::connect::api::decode;

    fn workload(kind: &str, name: &str) -> Value {
        json!({"kind": kind, "metadata": {"name": name}, "spec": {"template": {
            "metadata": {"annotations": {names::REVISION: "new"}}, "spec": {"containers": [{"image": "app"}]}}}})
    }

    fn pod(revision: &str, image: &str, image_id: &str) -> Pod {
        let pod = json!({"metadata": {"labels": {names::SERVICE: "web"}, "annotations": {names::REVISION: revision}},
            "spec": {"containers": [{"image": image}]}, "status": {"containerStatuses": [{"imageID": image_id}]}});
        decode(&pod).unwrap()
    }

    fn list_ids(workload: &Value, pods: &[Pod]) -> Vec<Option<String>> {
        list_targets(&decode(workload).unwrap(), pods)
            .into_iter()
            .map(|target| target.run.map(|run| run.image_id))
            .collect()
    }

    #[test]
    fn each_digest_of_the_current_revision_is_checked_once() {
        let web = workload("Deployment", "web");
        let pods = [("old", "0"), ("new", "1"), ("new", "1"), ("new", "2"), ("new", "")];
        let pods = pods.map(|(revision, id)| pod(revision, "app", id));
        assert_eq!(list_ids(&web, &pods), [Some("1".to_owned()), Some("2".to_owned())]);
        assert_eq!(list_ids(&web, &pods[..1]), [None]);
        assert_eq!(list_ids(&web, &[]), []);
    }

    #[test]
    fn job_without_pods_is_checked_beside_a_pod_of_the_same_image() {
        let mut job = workload("Job", "migrate");
        job["metadata"]["annotations"] = json!({IMAGE_ID: "1"});
        let job = decode(&job).unwrap();
        let pods = [pod("new", "other", "9"), pod("new", "app", "2")];
        let [Target { run: Some(run), beside }] = &list_targets(&job, &pods)[..] else {
            panic!("one run")
        };
        assert_eq!(*beside, Some(&pods[1]));
        assert!(run.is_outdated_by("app", "2") && !run.is_outdated_by("app", "1"));
        assert!(!run.is_outdated_by("other", "2"));
    }

    #[test]
    fn pod_that_was_rolled_back_to_a_digest_is_outdated_by_its_tag() {
        assert!(Run::from_pod(&pod("new", "app@1", "app@1")).is_outdated_by("app", "app@2"));
    }
}
