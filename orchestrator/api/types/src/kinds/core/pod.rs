//! The Pod resource: subresources, field selectors, merge keys and table columns.

mod columns;
mod defaults;
mod label_keys;
pub mod restart_delay;
mod subresources;
mod validation;
mod warnings;

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::kind::Kind;
use crate::object::{ensure_map, list_at};
use crate::qos;
use crate::resource::{Action, Deletion, ResourceDefinition, Rules, Subresource, Verb};
use crate::schema::{MergeMarker, by, retaining};
use crate::selector::Field;
use crate::strategy::keep;
use crate::table::{AGE, Column, NAME, string};
use crate::validation::Report;

pub(crate) use defaults::set_template_defaults;
pub(crate) use validation::{validate_host_path, validate_node_selector};
pub(crate) use validation::{validate_template, validate_tolerations};
pub(crate) use warnings::{warn_of_node_terms, warn_of_template};

/// The API resource `pods`.
pub const RESOURCE: GroupResource = GroupResource::new("", "pods");

/// The condition of a pod that the cluster is terminating because of a disruption.
pub const DISRUPTED: &str = "DisruptionTarget";

/// The subresource that adds ephemeral debug containers.
pub const EPHEMERAL_CONTAINERS: &str = "ephemeralcontainers";
/// The subresource that changes containers' CPU and memory in place.
pub const RESIZE: &str = "resize";
/// The condition of a pod whose node lacks capacity for a resize.
pub const RESIZE_PENDING: &str = "PodResizePending";
/// The reason of a pending resize that can never fit on the node.
pub const INFEASIBLE: &str = "Infeasible";

const STREAM: &[Verb] = &[Verb::Create, Verb::Get];
const MERGE: &[MergeMarker] = &[
    ("PodSpec", "containers", by("name")),
    ("PodSpec", "initContainers", by("name")),
    ("PodSpec", "ephemeralContainers", by("name")),
    ("PodSpec", "imagePullSecrets", by("name")),
    ("PodSpec", "schedulingGates", by("name")),
    ("PodSpec", "evictionResponders", by("name")),
    ("PodSpec", "volumes", retaining("name")),
    ("PodSpec", "resourceClaims", retaining("name")),
    ("PodSpec", "hostAliases", by("ip")),
    ("PodSpec", "topologySpreadConstraints", by("topologyKey")),
    ("Container", "env", by("name")),
    ("Container", "ports", by("containerPort")),
    ("Container", "volumeMounts", by("mountPath")),
    ("Container", "volumeDevices", by("devicePath")),
    ("EphemeralContainer", "env", by("name")),
    ("EphemeralContainer", "ports", by("containerPort")),
    ("EphemeralContainer", "volumeMounts", by("mountPath")),
    ("EphemeralContainer", "volumeDevices", by("devicePath")),
    ("ContainerStatus", "volumeMounts", by("mountPath")),
    ("ContainerStatus", "allocatedResourcesStatus", by("name")),
    ("PodStatus", "podIPs", by("ip")),
    ("PodStatus", "hostIPs", by("ip")),
    ("PodStatus", "resourceClaimStatuses", retaining("name")),
    ("PodStatus", "conditions", by("type")),
];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: subresources(),
        deletion: Deletion::Grace,
        returns_deleted: true,
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Pod", Pod)
            .short(&["po"])
            .with_all_category()
            .selectable(selectable_fields())
    }
}

fn subresources() -> Vec<Subresource> {
    let subresource = |name, kind: Option<Kind>, verbs, action| Subresource {
        name,
        kind: kind.map(Arc::new),
        verbs,
        action,
    };
    let binding = Some(Kind::built_in("", "v1", "Binding"));
    let eviction = Some(Kind::built_in("policy", "v1", "Eviction"));
    vec![
        subresource("attach", None, STREAM, Action::Attach),
        subresource("binding", binding, &[Verb::Create], Action::Bind),
        subresource(EPHEMERAL_CONTAINERS, None, Verb::PART, Action::Part),
        subresource("eviction", eviction, &[Verb::Create], Action::Evict),
        subresource("exec", None, STREAM, Action::Exec),
        subresource("log", None, &[Verb::Get], Action::Log),
        subresource("portforward", None, STREAM, Action::PortForward),
        Subresource::proxy(Action::PodProxy),
        subresource(RESIZE, None, Verb::PART, Action::Part),
        Subresource::status(),
    ]
}

fn selectable_fields() -> Vec<Field> {
    let read_addresses = |pod: &Value, _: &str| {
        let addresses = list_at(pod, &["status", "podIPs"]).iter();
        addresses.filter_map(|entry| entry.get("ip")?.as_str()).collect::<Vec<_>>().join(",")
    };
    vec![
        Field::path("spec.nodeName"),
        Field::path("spec.restartPolicy"),
        Field::path("spec.schedulerName"),
        Field::path("spec.serviceAccountName"),
        Field::flag("spec.hostNetwork"),
        Field::path("status.phase"),
        Field::path("status.podIP"),
        Field::read_by("status.podIPs", read_addresses),
        Field::path("status.nominatedNodeName"),
    ]
}

struct Pod;

impl Rules for Pod {
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &["annotations", "labels"]
    }

    fn set_defaults(&self, object: &mut Value) {
        defaults::set_pod_defaults(object);
    }

    fn prepare_create(&self, object: &mut Value) {
        let class = qos::class_of(&object["spec"]).as_str();
        ensure_map(object)
            .insert("status".to_owned(), json!({"phase": "Pending", "qosClass": class}));
        if !list_at(object, &["spec", "schedulingGates"]).is_empty() {
            object["status"]["conditions"] = json!([{
                "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                "message": "Scheduling is blocked due to non-empty scheduling gates",
                "lastTransitionTime": object["metadata"]["creationTimestamp"],
            }]);
        }
        label_keys::merge_into_selectors(object);
    }

    /// Keeps the fields that the Priority admission plugin set at creation, because the manifest in a `kubectl replace`
    /// lacks them.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        for field in ["priority", "preemptionPolicy"] {
            if new["spec"][field].is_null() {
                keep(ensure_map(&mut new["spec"]), &old["spec"], field);
            }
        }
    }

    fn prepare_subresource(&self, part: &str, new: &mut Value, old: &Value) {
        subresources::prepare(part, new, old);
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validation::validate_pod(report, object);
        match old {
            Some(old) => validation::validate_update(report, object, old),
            None => {
                validation::validate_create(report, object);
                warnings::warn_of_pod(report, object);
            }
        }
    }

    fn validate_subresource(&self, report: &mut Report, part: &str, object: &Value, old: &Value) {
        match part {
            EPHEMERAL_CONTAINERS => validation::ephemeral::validate_update(report, object, old),
            RESIZE => validation::resize::validate_update(report, object, old),
            "status" => {
                return validation::status::validate_update(report.ratcheted(), object, old);
            }
            _ => return,
        }
        validation::validate_pod(report, object);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Ready", "Number of ready containers."),
            string("Status", "Aggregate status of the pod's containers."),
            string("Restarts", "Number of container restarts, and the time since the last one."),
            AGE,
            string("IP", "The pod's address.").wide(),
            string("Node", "Node on which the pod runs.").wide(),
            string("Nominated Node", "Node on which pods are being preempted for this pod.").wide(),
            string("Readiness Gates", "Number of satisfied readiness gates.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        columns::cells(object, now)
    }
}
