//! Asks of a workload whether it could create and start a pod now.
//!
//! Running pods hide the changes that stop their successors: a deleted ServiceAccount, a renamed key, a stricter
//! policy. So the pod that the controller would create next goes through admission, and then through the checks that
//! the scheduler and the node make first.

use podium_remedy::remedy;
use podium_types::k8s::api::core::v1::PodSpec;
use podium_types::kind::resources::PERSISTENT_VOLUME_CLAIMS;
use podium_types::object::{self, list_at};
use serde_json::{Value, json};

use crate::namespace::NamespaceView;
use crate::objects::{Workload, find_template};
use crate::trouble::{Finding, ObjectRef, shell_safe};
use crate::{Reason, config, pod, rejected_pods};

/// A pod that a workload's controller would create.
#[derive(Debug, Clone, Copy)]
pub struct PodCandidate<'a> {
    pub workload: &'a ObjectRef,
    pub pod: &'a Value,
    /// A running pod that it would replace, whose share of the quotas is then free.
    pub replaces: Option<&'a Value>,
}

/// The verdict of admission on a [`PodCandidate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    /// The pod as it would be stored.
    Admitted(Value),
    /// The message that the controller would get.
    Rejected(String),
    Unknown,
}

/// The object whose template the next pod comes from: the workload itself, or a Deployment's ReplicaSet.
#[derive(Clone, Copy)]
pub(crate) struct PodSource<'a> {
    pub(crate) kind: &'a str,
    pub(crate) object: &'a Workload,
    pub(crate) running_pod: Option<&'a Value>,
}

/// Returns the first obstacle to a new pod.
pub(crate) fn find_obstacle(
    view: &NamespaceView<'_>,
    workload: &ObjectRef,
    source: PodSource<'_>,
) -> Option<Finding> {
    let pod = build_pod(view, source)?;
    let candidate = PodCandidate { workload, pod: &pod, replaces: source.running_pod };
    let admitted = match view.cache.context.state.admit_pod(&candidate) {
        Admission::Admitted(admitted) => admitted,
        Admission::Rejected(message) => return Some(rejected_pods::classify(view, &message)),
        Admission::Unknown => pod,
    };
    let spec: PodSpec = object::from_value(&admitted["spec"]).ok()?;
    if let Some(finding) =
        config::check_references(view, &spec).or_else(|| check_claims(view, source))
    {
        return Some(finding);
    }
    // Without a running pod, the node may not exist until an autoscaler sees the need. A DaemonSet needs no node at
    // all.
    if source.running_pod.is_none() || source.kind == "DaemonSet" {
        return None;
    }
    pod::check_placement(view, &admitted.into())
}

/// Builds the pod that the source's controller would create next. Returns `None` if the template has no containers.
fn build_pod(view: &NamespaceView<'_>, source: PodSource<'_>) -> Option<Value> {
    if source.object.pod_spec().containers.is_empty() {
        return None;
    }
    let template = find_template(&source.object.json);
    let name = source.object.name();
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": template["spec"]});
    // The controllers add labels, on which a policy or a quota's scope may depend.
    let running_labels = source.running_pod.into_iter().flat_map(object::labels);
    for (key, value) in
        running_labels.filter(|(key, _)| is_controller_label(key)).chain(object::labels(template))
    {
        object::set_label(&mut pod, key, Some(value));
    }
    for (key, value) in object::annotations(template) {
        object::set_annotation(&mut pod, key, Some(value));
    }
    let (owner_version, owner_kind) = match source.kind {
        "CronJob" => ("batch/v1", "Job"),
        "ReplicationController" => ("v1", source.kind),
        _ => ("apps/v1", source.kind),
    };
    let owner = json!({
        "apiVersion": owner_version, "kind": owner_kind, "name": name, "uid": source.object.uid(), "controller": true,
    });
    object::set_metadata(&mut pod, "namespace", Some(view.name.into()));
    object::set_metadata(&mut pod, "ownerReferences", Some(json!([owner])));
    object::set_metadata(&mut pod, "generateName", Some(format!("{name}-").into()));
    // A fixed name keeps the messages of admission the same from one request to the next.
    let shortened: String = name.chars().take(58).collect();
    object::set_metadata(
        &mut pod,
        "name",
        Some(format!("{}-next", shortened.trim_end_matches('.')).into()),
    );
    add_claim_volumes(&mut pod, source.object);
    Some(pod)
}

fn is_controller_label(key: &str) -> bool {
    [
        "controller-revision-hash",
        "statefulset.kubernetes.io/pod-name",
        "apps.kubernetes.io/pod-index",
    ]
    .contains(&key)
}

/// Adds the volumes of a StatefulSet's claim templates, which replace those of the same name.
fn add_claim_volumes(pod: &mut Value, workload: &Workload) {
    for name in workload.claim_template_names() {
        let mut volumes = list_at(pod, &["spec", "volumes"]).to_vec();
        volumes.retain(|volume| volume["name"] != name);
        let claim_name = format!("{name}-{}-0", workload.name());
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": claim_name}}));
        pod["spec"]["volumes"] = volumes.into();
    }
}

/// Checks the PVCs that the template names. The controller creates those of claim templates.
fn check_claims(view: &NamespaceView<'_>, source: PodSource<'_>) -> Option<Finding> {
    let workload = source.object;
    let mut volumes = workload
        .pod_spec()
        .volumes
        .iter()
        .filter(|volume| workload.claim_template_names().all(|name| name != volume.name));
    volumes.find_map(|volume| {
        let name = volume.named_claim()?;
        let safe_name = shell_safe(name);
        let (because, next) = match view.get(PERSISTENT_VOLUME_CLAIMS, name) {
            None => (
                format!("there is no PVC {safe_name}"),
                "Create the PVC, or correct claimName in the pod's spec".into(),
            ),
            Some(claim) if object::deletion_timestamp(&claim).is_some() => (
                format!("PVC {safe_name} is deleted as soon as its last pod ends"),
                remedy!(
                    "Copy the data that you need before then, or run `podium undelete pvc/{safe_name} -n {namespace}` afterwards",
                    safe_name,
                    namespace = view.name
                ),
            ),
            Some(_) => return None,
        };
        Some(Finding::new(Reason::ClaimMissing, because, next))
    })
}
