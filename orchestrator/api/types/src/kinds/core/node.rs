//! Node defaulting, validation and table columns.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Taint, Toleration};
use serde_json::Value;

use crate::GroupResource;
use crate::defaults::{round_quantities, set_default};
use crate::names;
use crate::object::{self, at, bool_at, child_mut, ensure_map, list_at, str_at};
use crate::resource::{Action, ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, SET, by};
use crate::selector::Field;
use crate::strategy::keep;
use crate::table::{
    AGE, Column, NAME, UNKNOWN, age_cell, condition, name, or_none, string, text as text_cell,
};
use crate::validation::{Path, Report, entries, ip, items, range, resources, text};

/// The API resource `nodes`.
pub const RESOURCE: GroupResource = GroupResource::new("", "nodes");

/// Label set to `true` on a machine that can connect to other machines but cannot accept connections from them.
pub const BEHIND_NAT: &str = "podium.dev/behind-nat";

/// Key of the taint of a witness, a machine that only votes. No pod can tolerate it.
pub const WITNESS: &str = "podium.dev/witness";

/// Label of a node that announces no load balancer addresses.
pub const EXCLUDED_FROM_LOAD_BALANCERS: &str =
    "node.kubernetes.io/exclude-from-external-load-balancers";

const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "PreferNoSchedule"];
const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
const MERGE: &[MergeMarker] = &[
    ("NodeSpec", "podCIDRs", SET),
    ("NodeStatus", "addresses", by("type")),
    ("NodeStatus", "conditions", by("type")),
];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::proxy(Action::NodeProxy), Subresource::status()],
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Node", Node)
            .short(&["no"])
            .selectable(vec![Field::flag("spec.unschedulable")])
    }
}

/// Whether the node has the label [`BEHIND_NAT`].
#[must_use]
pub fn is_behind_nat(node: &k8s_openapi::api::core::v1::Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(BEHIND_NAT)).is_some_and(|value| value == "true")
}

/// Whether the node has the taint [`WITNESS`].
#[must_use]
pub fn is_witness(node: &k8s_openapi::api::core::v1::Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == WITNESS)
}

/// Whether one of the tolerations covers a taint. An empty key with `Exists` covers every key, an empty effect every
/// effect. None covers the taint of a witness.
#[must_use]
pub fn tolerated(tolerations: &[Toleration], taint: &Taint) -> bool {
    taint.key != WITNESS && tolerations.iter().any(|toleration| covers(toleration, taint))
}

/// Whether a toleration matches a taint, ignoring `tolerationSeconds`.
#[must_use]
pub fn covers(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key = toleration.key.as_deref().unwrap_or_default();
    let value = toleration.value.as_deref().unwrap_or_default();
    let covers = match toleration.operator.as_deref() {
        Some("Exists") => key.is_empty() || key == taint.key,
        _ => key == taint.key && value == taint.value.as_deref().unwrap_or_default(),
    };
    covers && (effect.is_empty() || effect == taint.effect)
}

struct Node;

impl Rules for Node {
    fn set_defaults(&self, object: &mut Value) {
        // Kubernetes drops the fields of dynamic kubelet configuration, a removed feature.
        if let Some(Value::Object(spec)) = object.get_mut("spec") {
            spec.remove("configSource");
            sync_pod_cidrs(spec);
        }
        if let Some(Value::Object(status)) = object.get_mut("status") {
            status.remove("config");
            round_quantities(status, &["capacity", "allocatable"]);
        }
        let capacity = object.get("status").and_then(|status| status.get("capacity")).cloned();
        if let Some(capacity) = capacity {
            set_default(child_mut(ensure_map(object), "status"), "allocatable", capacity);
        }
    }

    /// If the client sends only one of `podCIDR` and `podCIDRs`, keeps the stored value of the other, which the client
    /// may not know.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        for [field, other] in [["podCIDR", "podCIDRs"], ["podCIDRs", "podCIDR"]] {
            if new["spec"][field].is_null() && !new["spec"][other].is_null() {
                keep(ensure_map(&mut new["spec"]), &old["spec"], field);
            }
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validate_taints(report, object);
        range::validate_pod_ranges(report, object);
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let ranges: Vec<_> = items(spec, "podCIDRs").iter().filter_map(Value::as_str).collect();
        ip::require_one_per_family(report.ratcheted(), &path.child("podCIDRs"), &ranges);
        let first = text(spec, "podCIDR");
        if !first.is_empty() && ranges.first() != Some(&first) {
            ip::validate_cidr(report.ratcheted(), &path.child("podCIDRs").index(0), first);
        }
        if !text(spec, "externalID").is_empty() {
            report.warn(
                &path.child("externalID"),
                "this field is deprecated, and is unused by Kubernetes",
            );
        }
        validate_capacity(report.ratcheted(), &object["status"]);
        if let Some(old) = old {
            validate_immutable(report, object, old);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        validate_capacity(report.ratcheted(), &object["status"]);
        let mut addresses = BTreeSet::new();
        report.ratcheted().check_each(
            &Path::Root.child("status"),
            &object["status"],
            "addresses",
            |report, path, address| {
                if !addresses.insert((text(address, "type"), text(address, "address"))) {
                    report.duplicate(path, address.clone());
                }
            },
        );
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Status", "Whether the node is ready and schedulable."),
            string("Roles", "The roles of the node."),
            AGE,
            string("Version", "The version that the node runs."),
            string("Internal-IP", "Internal IP address of the node.").wide(),
            string("External-IP", "External IP address of the node.").wide(),
            string("OS-Image", "The operating system of the node.").wide(),
            string("Kernel-Version", "Kernel release.").wide(),
            string("Container-Runtime", "Container runtime of the node.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}

fn validate_capacity(report: &mut Report, status: &Value) {
    let path = Path::Root.child("status");
    for list in ["capacity", "allocatable"] {
        for (name, amount) in entries(status, list) {
            resources::validate_amount(report, &path.child(list).child(name), name, amount);
        }
    }
}

fn validate_taints(report: &mut Report, object: &Value) {
    let root = Path::Root;
    let path = root.child("spec");
    let spec = at(object, &["spec"]);
    let mut seen: Vec<(&str, &str)> = Vec::new();
    for (index, taint) in items(spec, "taints").iter().enumerate() {
        let list = path.child("taints");
        let path = list.index(index);
        let key = text(taint, "key");
        let effect = text(taint, "effect");
        report.reasons(&path.child("key"), key, names::qualified_name(key));
        let value = text(taint, "value");
        report.reasons(&path.child("value"), value, names::label_value(value));
        if effect.is_empty() {
            report.required(&path.child("effect"), "");
        } else {
            report.one_of(&path.child("effect"), &taint["effect"], &EFFECTS);
        }
        if seen.contains(&(key, effect)) {
            report.duplicate(&path, taint.clone());
        }
        seen.push((key, effect));
    }
}

/// Rejects changes to the pod CIDRs, the provider ID and the external ID. The first two may be set once.
fn validate_immutable(report: &mut Report, new: &Value, old: &Value) {
    let root = Path::Root;
    let spec = root.child("spec");
    // Release 0.2.0 may have stored only `podCIDR`.
    let [new_spec, old_spec] = [new, old].map(|node| {
        let mut fields = node["spec"].as_object().cloned().unwrap_or_default();
        sync_pod_cidrs(&mut fields);
        Value::Object(fields)
    });
    for field in ["podCIDRs", "providerID"] {
        let new = &new_spec[field];
        let old = &old_spec[field];
        let was_set =
            !old.is_null() && old != "" && old.as_array().is_none_or(|list| !list.is_empty());
        // A running cluster can be converted to dual-stack.
        let adds_family = matches!((new.as_array(), old.as_array()),
            (Some(new), Some(old)) if new.len() == 2 && new.starts_with(old) && new[0] != new[1]);
        if was_set && new != old && !adds_family {
            let detail = format!("node updates may not change {field} except from \"\" to valid");
            report.forbidden(&spec.child(field), &detail);
        }
    }
    if text(&new["spec"], "externalID") != text(&old["spec"], "externalID") {
        report.ratcheted().forbidden(&spec.child("externalID"), "may not be updated");
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let mut status = match condition(object, "Ready") {
        Some(true) => "Ready",
        Some(false) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    if bool_at(object, &["spec", "unschedulable"]) {
        status.push_str(",SchedulingDisabled");
    }
    let info = |field: &str| text_cell(object, &["status", "nodeInfo", field], UNKNOWN);
    vec![
        name(object),
        Value::from(status),
        Value::from(format_roles(object)),
        age_cell(object, now),
        text_cell(object, &["status", "nodeInfo", "kubeletVersion"], ""),
        Value::from(find_address(object, "InternalIP")),
        Value::from(find_address(object, "ExternalIP")),
        info("osImage"),
        info("kernelVersion"),
        info("containerRuntimeVersion"),
    ]
}

fn format_roles(node: &Value) -> String {
    let role = |(key, value): (&str, &str)| match key.strip_prefix(ROLE_PREFIX) {
        Some(role) if !role.is_empty() => Some(role.to_owned()),
        None if key == "kubernetes.io/role" && !value.is_empty() => Some(value.to_owned()),
        _ => None,
    };
    let mut roles: Vec<String> = object::labels(node).filter_map(role).collect();
    roles.sort();
    roles.dedup();
    or_none(&roles.join(","))
}

fn find_address(node: &Value, kind: &str) -> String {
    let mut addresses = list_at(node, &["status", "addresses"]).iter();
    let matching = addresses.find(|address| str_at(address, &["type"]) == Some(kind));
    or_none(matching.and_then(|address| str_at(address, &["address"])).unwrap_or_default())
}

/// Fills in `podCIDR` from `podCIDRs`, or the reverse.
fn sync_pod_cidrs(spec: &mut serde_json::Map<String, Value>) {
    let first = spec.get("podCIDR").or_else(|| spec.get("podCIDRs")?.get(0));
    if let Some(first) = first.filter(|cidr| *cidr != "").cloned() {
        set_default(spec, "podCIDR", first.clone());
        // As in Kubernetes, `podCIDR` takes precedence.
        if spec.get("podCIDRs").and_then(|ranges| ranges.get(0)) != Some(&first) {
            spec.insert("podCIDRs".to_owned(), vec![first].into());
        }
    }
}

/// Whether `status.images` lists an image, given as in a pod's spec.
#[must_use]
pub fn has_image(node: &Value, image: &str) -> bool {
    fn shorten(name: &str) -> &str {
        name.trim_start_matches("docker.io/")
            .trim_start_matches("library/")
            .trim_end_matches(":latest")
    }
    let names = crate::object::list_at(node, &["status", "images"])
        .iter()
        .flat_map(|listed| crate::object::list_at(listed, &["names"]));
    names.filter_map(Value::as_str).any(|name| shorten(name) == shorten(image))
}
