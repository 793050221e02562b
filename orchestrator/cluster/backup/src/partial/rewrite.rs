//! Turns a saved object into one that can be created again.

use podium_types::kind::resources;
use podium_types::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONER, PROVISIONER_BETA, SELECTED_NODE,
};
use podium_types::trash::RESTORED_FROM;
use podium_types::{ObjectKey, object, pause};
use serde_json::{Value, json};

use super::origin::RESTORED_EMPTY;
use super::{Mark, Options};

const JOB_LABELS: [&str; 4] = [
    "controller-uid",
    "job-name",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
];
const HELM_NAMESPACE: &str = "meta.helm.sh/release-namespace";

/// Removes the status and the metadata that belongs to one cluster.
pub fn clean_metadata(object: &mut Value) {
    remove(object, "", &["status"]);
    object::metadata_mut(object).retain(|field, _| {
        ["name", "namespace", "labels", "annotations", "finalizers"].contains(&field.as_str())
    });
}

pub(super) fn prepare(key: &ObjectKey, original: &Value, mark: &Mark, options: &Options) -> Value {
    let mut object = original.clone();
    clean_metadata(&mut object);
    object::set_annotation(&mut object, RESTORED_FROM, Some(&mark.to_string()));
    let resource = &key.resource;
    if *resource == resources::PODS {
        remove(
            &mut object,
            "/spec",
            &["nodeName", "ephemeralContainers", "priority", "preemptionPolicy"],
        );
    } else if *resource == resources::JOBS && object["spec"]["manualSelector"] != true {
        remove(&mut object, "/spec", &["selector"]);
        remove(&mut object, "/metadata/labels", &JOB_LABELS);
        remove(&mut object, "/spec/template/metadata/labels", &JOB_LABELS);
    } else if *resource == resources::SECRETS
        && object["type"] == "kubernetes.io/service-account-token"
    {
        // The cluster issues a new token. The old one stays revoked.
        remove(&mut object, "/data", &["token", "ca.crt", "namespace"]);
        remove(&mut object, "/metadata/annotations", &["kubernetes.io/service-account.uid"]);
    } else if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
        remove(
            &mut object,
            "/metadata/annotations",
            &[
                BIND_COMPLETED,
                BOUND_BY_CONTROLLER,
                PROVISIONER,
                PROVISIONER_BETA,
                SELECTED_NODE,
                RESTORED_EMPTY,
            ],
        );
    }
    if let Some((named, new_name)) = options.named.first().zip(options.new_name.as_deref()) {
        rename(key, &mut object, named, new_name);
    }
    if options.paused {
        pause::pause(resource, &mut object);
    }
    object
}

fn rename(key: &ObjectKey, object: &mut Value, named: &ObjectKey, new_name: &str) {
    if key == named {
        object::set_metadata(object, "name", Some(json!(new_name)));
    } else if *named == ObjectKey::of_namespace(&key.namespace) {
        object::set_metadata(object, "namespace", Some(json!(new_name)));
        if object::annotation(object, HELM_NAMESPACE) == Some(&named.name) {
            object::set_annotation(object, HELM_NAMESPACE, Some(new_name));
        }
        if key.resource == resources::ROLE_BINDINGS {
            let subjects =
                object.get_mut("subjects").and_then(Value::as_array_mut).into_iter().flatten();
            subjects
                .filter(|subject| subject["namespace"] == named.name)
                .for_each(|subject| subject["namespace"] = json!(new_name));
        }
    } else {
        return;
    }
    if key.resource == resources::SERVICES {
        // A copy must not receive the traffic of its original.
        remove(object, "/spec", &["externalIPs", "loadBalancerIP"]);
        release_cluster_ips(object);
        release_node_ports(object);
    }
}

pub(super) fn release_cluster_ips(service: &mut Value) {
    if service["spec"]["clusterIP"] != "None" {
        remove(service, "/spec", &["clusterIP", "clusterIPs"]);
    }
}

pub(super) fn release_node_ports(service: &mut Value) {
    remove(service, "/spec", &["healthCheckNodePort"]);
    for port in
        service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten()
    {
        remove(port, "", &["nodePort"]);
    }
}

pub(super) fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(parent) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
        parent.retain(|field, _| !fields.contains(&field.as_str()));
    }
}
