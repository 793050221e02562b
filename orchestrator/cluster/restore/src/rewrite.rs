//! Turns a saved object into one that can be created again.

use podium_types::kind::resources;
use podium_types::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONER, PROVISIONER_BETA, SELECTED_NODE,
};
use podium_types::trash::{self, PREVIOUS_ADDRESSES, RESTORED_FROM};
use podium_types::{GroupResource, gateway, kinds, object, reservation};
use podium_views::{WorkloadStatus, decode_lossy};
use serde_json::{Value, json};

use crate::origin::RESTORED_EMPTY;

const JOB_LABELS: [&str; 4] = [
    "controller-uid",
    "job-name",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
];
pub(crate) const ANNOTATIONS: &str = "/metadata/annotations";

/// Removes the status and the metadata that belongs to one cluster.
pub fn clean_metadata(object: &mut Value) {
    remove_fields(object, "", &["status"]);
    object::metadata_mut(object).retain(|field, _| {
        ["name", "namespace", "labels", "annotations", "finalizers"].contains(&field.as_str())
    });
}

/// Returns an object without the fields that the cluster has set, and that a new object must not have.
#[must_use]
pub fn strip(resource: &GroupResource, original: &Value) -> Value {
    let mut object = original.clone();
    clean_metadata(&mut object);
    remove_fields(
        &mut object,
        ANNOTATIONS,
        &[RESTORED_FROM, RESTORED_EMPTY, PREVIOUS_ADDRESSES, reservation::NAME],
    );
    if *resource == resources::PODS {
        remove_fields(
            &mut object,
            "/spec",
            &["nodeName", "ephemeralContainers", "priority", "preemptionPolicy"],
        );
        if let Some(gates) =
            object.pointer_mut("/spec/schedulingGates").and_then(Value::as_array_mut)
        {
            gates.retain(|gate| gate["name"] != reservation::NAME);
        }
    } else if *resource == resources::JOBS && object["spec"]["manualSelector"] != true {
        remove_fields(&mut object, "/spec", &["selector"]);
        remove_fields(&mut object, "/metadata/labels", &JOB_LABELS);
        remove_fields(&mut object, "/spec/template/metadata/labels", &JOB_LABELS);
    } else if *resource == resources::SECRETS
        && object["type"] == "kubernetes.io/service-account-token"
    {
        // The cluster issues a new token. The old one stays revoked.
        remove_fields(&mut object, "/data", &["token", "ca.crt", "namespace"]);
        remove_fields(&mut object, ANNOTATIONS, &["kubernetes.io/service-account.uid"]);
    } else if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
        remove_fields(
            &mut object,
            ANNOTATIONS,
            &[BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONER, PROVISIONER_BETA, SELECTED_NODE],
        );
    } else if *resource == resources::CLUSTER_ROLES && object["aggregationRule"].is_object() {
        remove_fields(&mut object, "", &["rules"]);
    }
    object
}

/// Returns the part of an object's status that no controller can compute again.
pub(crate) fn find_lasting_status(resource: &GroupResource, original: &Value) -> Option<Value> {
    let mut status = original.get("status")?.clone();
    if *resource == resources::STATEFUL_SETS {
        status
            .as_object_mut()?
            .retain(|field, _| ["currentRevision", "collisionCount"].contains(&field.as_str()));
        status["replicas"] = json!(0);
    } else if *resource == resources::JOBS {
        if !trash::has_finished(resource, original) {
            // The deletion of its pods must not count against the Job's limits.
            let WorkloadStatus { succeeded, uncounted_terminated_pods, .. } = decode_lossy(&status);
            let uncounted = uncounted_terminated_pods.succeeded.len() as u64;
            status.as_object_mut()?.retain(|field, _| {
                ["succeeded", "completedIndexes", "failedIndexes"].contains(&field.as_str())
            });
            status["succeeded"] = json!(succeeded.saturating_add(uncounted));
        }
    } else if kinds::stored(resource).is_some() || resource.group == gateway::GROUP {
        return None;
    }
    Some(status)
}

/// Removes fields from the JSON object at `pointer`, if there is one.
pub fn remove_fields(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(parent) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        parent.retain(|field, _| !fields.contains(&field.as_str()));
    }
}
