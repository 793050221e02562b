//! Namespace defaulting, validation and annotations.

use std::num::NonZeroU16;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::text as text_or;
use crate::names;
use crate::object::{self, at, child_mut, map_of};
use crate::resource::{Action, Deletion, ResourceDefinition, Rules, Scope, Subresource, Verb};
use crate::schema::{MergeMarker, by};
use crate::selector::Field;
use crate::strategy::keep;
use crate::table::{AGE, Column, NAME, name, since_creation, string, text};
use crate::validation::{Path, Report, items, metadata};

/// The API resource `namespaces`.
pub const RESOURCE: GroupResource = GroupResource::new("", "namespaces");

/// The annotation that makes a namespace a tenant and sets its fair-share weight relative to other tenants.
pub const WEIGHT: &str = "podium.dev/weight";

/// The annotation of `kube-system` that holds the cluster's eviction delay: seconds from a node's last heartbeat until its pods are evicted.
pub const NODE_EVICTION_SECONDS: &str = "podium.dev/node-eviction-seconds";

/// Parses a value of [`NODE_EVICTION_SECONDS`].
#[must_use]
pub fn parse_eviction_delay(seconds: &str) -> Option<Duration> {
    seconds.parse().ok().filter(|it| (5..=3600).contains(it)).map(Duration::from_secs)
}

/// Namespaces do not support deletecollection.
const VERBS: &[Verb] =
    &[Verb::Create, Verb::Delete, Verb::Get, Verb::List, Verb::Patch, Verb::Update, Verb::Watch];
const MERGE: &[MergeMarker] = &[("NamespaceStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let finalize =
        Subresource { name: "finalize", kind: None, verbs: &[Verb::Update], action: Action::Part };
    ResourceDefinition {
        scope: Scope::Cluster,
        verbs: VERBS,
        subresources: vec![finalize, Subresource::status()],
        deletion: Deletion::Namespace,
        merge_marks: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Namespace", Namespace)
            .short(&["ns"])
            .selectable(vec![Field::path("status.phase")])
    }
}

struct Namespace;

impl Rules for Namespace {
    fn set_defaults(&self, object: &mut Value) {
        let name = object::name(object).to_owned();
        if !name.is_empty() {
            object::set_label(object, "kubernetes.io/metadata.name", Some(&name));
        }
        text_or(child_mut(map_of(object), "status"), "phase", "Active");
    }

    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({"phase": "Active"}));
        keep_finalizer(object);
    }

    /// Keeps the stored `spec.finalizers`, which only the `finalize` subresource may change.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        keep(map_of(new), old, "spec");
        keep_finalizer(new);
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let root = Path::Root;
        let weight = object::annotation(object, WEIGHT);
        if let Some(weight) = weight.filter(|weight| weight.parse::<NonZeroU16>().is_err()) {
            let detail = "must be a whole number between 1 and 65535";
            report.invalid(
                &root.child("metadata").child("annotations").key(WEIGHT),
                weight,
                detail,
            );
        }
        let delay = object::annotation(object, NODE_EVICTION_SECONDS);
        if let Some(delay) = delay.filter(|it| parse_eviction_delay(it).is_none()) {
            report.invalid(
                &root.child("metadata").child("annotations").key(NODE_EVICTION_SECONDS),
                delay,
                "must be a whole number between 5 and 3600",
            );
        }
        let path = root.child("spec");
        let path = path.child("finalizers");
        for name in items(at(object, &["spec"]), "finalizers") {
            finalizer(report, &path, name);
        }
    }

    fn validate_subresource(&self, report: &mut Report, part: &str, object: &Value, _: &Value) {
        let report = report.ratcheted();
        if part == "finalize" {
            return report.each(
                &Path::Root.child("spec"),
                &object["spec"],
                "finalizers",
                finalizer,
            );
        }
        let (phase, state) = match object::deletion_timestamp(object) {
            None => ("Active", "empty"),
            Some(_) => ("Terminating", "not empty"),
        };
        if object["status"]["phase"] != phase {
            report.invalid(
                &Path::Root.child("status.Phase"),
                object["status"]["phase"].clone(),
                &format!("may only be '{phase}' if `deletionTimestamp` is {state}"),
            );
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Status", "Phase of the namespace: Active or Terminating."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), text(object, &["status", "phase"], ""), since_creation(object, now)]
    }
}

fn keep_finalizer(object: &mut Value) {
    let spec = child_mut(map_of(object), "spec");
    let has = spec
        .get("finalizers")
        .and_then(Value::as_array)
        .is_some_and(|list| list.iter().any(|name| name == "kubernetes"));
    if !has && object::deletion_timestamp(object).is_none() {
        let spec = child_mut(map_of(object), "spec");
        match spec.get_mut("finalizers") {
            Some(Value::Array(list)) => list.push("kubernetes".into()),
            _ => {
                spec.insert("finalizers".to_owned(), json!(["kubernetes"]));
            }
        }
    }
}

fn finalizer(report: &mut Report, path: &Path<'_>, name: &Value) {
    report.syntax(path, name, names::qualified_name);
    metadata::finalizer_domain(report.ratcheted(), path, name);
}
