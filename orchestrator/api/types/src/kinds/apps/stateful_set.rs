//! StatefulSet defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::controller_revision::REVISION;
use crate::defaults::{list_items_mut, set_default, text as text_or};
use crate::feature_annotations::{self, ROLL_ON_CHANGE};
use crate::kinds::core::{persistent_volume_claim as claim, pod};
use crate::object::{self, at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, name, number, string};
use crate::validation::{Path, Report, items, metadata, resources, text};
use crate::{GroupResource, names, workload};

/// The API resource `statefulsets.apps`.
pub const RESOURCE: GroupResource = GroupResource::new("apps", "statefulsets");

/// The label that holds a pod's name.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The label that holds a pod's ordinal.
pub const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

const MERGE: &[MergeMarker] = &[("StatefulSetStatus", "conditions", by("type"))];
const RETENTION: &str = "persistentVolumeClaimRetentionPolicy";
const CLAIMS: &str = "volumeClaimTemplates";
const RETENTION_FIELDS: [&str; 2] = ["whenDeleted", "whenScaled"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: workload::subresources(),
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "StatefulSet", StatefulSet)
            .short(&["sts"])
            .with_all_category()
    }
}

struct StatefulSet;

impl Rules for StatefulSet {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "replicas", 1);
        set_default(spec, "revisionHistoryLimit", 10);
        set_default(spec, "serviceName", "");
        text_or(spec, "podManagementPolicy", "OrderedReady");
        for field in RETENTION_FIELDS {
            text_or(child_mut(spec, RETENTION), field, "Retain");
        }
        let strategy = child_mut(spec, "updateStrategy");
        if strategy.get("type").is_none_or(|kind| kind == "") {
            strategy.insert("type".to_owned(), json!("RollingUpdate"));
            set_default(strategy, "rollingUpdate", json!({}));
        }
        if let Some(rolling) = strategy.get_mut("rollingUpdate").and_then(Value::as_object_mut) {
            set_default(rolling, "partition", 0);
            set_default(rolling, "maxUnavailable", 1);
        }
        pod::set_template_defaults(child_mut(spec, "template"));
        for template in list_items_mut(spec, CLAIMS) {
            template.insert("apiVersion".to_owned(), json!("v1"));
            template.insert("kind".to_owned(), json!("PersistentVolumeClaim"));
            template.insert("status".to_owned(), json!({"phase": "Pending"}));
            claim::spec_defaults(child_mut(template, "spec"));
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object)
            .insert("status".to_owned(), json!({"replicas": 0, "availableReplicas": 0}));
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        workload::warn_of_template(report, object, old, "spec.template");
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        feature_annotations::validate(report, object, &[ROLL_ON_CHANGE]);
        workload::validate(report, "statefulset", &add_claim_volumes(spec));
        workload::forbid_reserved_labels(report, spec, &[REVISION, POD_NAME, POD_INDEX]);
        let policy = &spec["podManagementPolicy"];
        if policy != "OrderedReady" && policy != "Parallel" {
            report.invalid(
                &path.child("podManagementPolicy"),
                policy.clone(),
                "must be 'OrderedReady' or 'Parallel'",
            );
        }
        if spec["revisionHistoryLimit"].as_i64().is_some_and(i64::is_negative) {
            let detail =
                "a negative value retains all historical revisions; a value >= 0 is recommended";
            report.warn(&path.child("revisionHistoryLimit"), detail);
        }
        validate_strategy(report, &path.child("updateStrategy"), &spec["updateStrategy"]);
        validate_host_names(report, object);
        for field in RETENTION_FIELDS {
            let policy = &spec[RETENTION][field];
            report.one_of(&path.child(RETENTION).child(field), policy, &["Retain", "Delete"]);
        }
        let Some(old) = old else {
            return validate_claim_templates(report, &path.child(CLAIMS), items(spec, CLAIMS));
        };
        for field in ["selector", "serviceName", "podManagementPolicy"] {
            if spec[field] != old["spec"][field] {
                report.forbidden(&path, &format!("{field} is immutable"));
            }
        }
        if items(spec, CLAIMS) != items(&old["spec"], CLAIMS) {
            report.forbidden(
                &path,
                "volumeClaimTemplates is immutable; expand the PersistentVolumeClaims directly",
            );
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        workload::validate_status(report, object);
    }

    fn validate_subresource(&self, report: &mut Report, _: &str, object: &Value, old: &Value) {
        workload::validate_collision_count(report, object, old);
    }

    fn columns(&self) -> Vec<Column> {
        let [containers, images, _] = workload::template_columns();
        let ready = string("Ready", "Number of ready pods out of the desired number.");
        vec![NAME, ready, AGE, containers, images]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let [containers, images, _] = workload::template_cells(object);
        let ready = number(object, &["status", "readyReplicas"]);
        let ready = format!("{ready}/{}", number(object, &["spec", "replicas"]));
        vec![name(object), ready.into(), age_cell(object, now), containers, images]
    }
}

fn validate_strategy(report: &mut Report, path: &Path<'_>, strategy: &Value) {
    if !matches!(text(strategy, "type"), "RollingUpdate" | "OnDelete") {
        return report.invalid(
            path,
            strategy["type"].clone(),
            "type must be 'RollingUpdate' or 'OnDelete'",
        );
    }
    let path = path.child("rollingUpdate");
    let rolling = &strategy["rollingUpdate"];
    if !rolling.is_null() && strategy["type"] != "RollingUpdate" {
        report.invalid(&path, rolling.clone(), "only allowed for updateStrategy 'RollingUpdate'");
    }
    report.not_negative(&path.child("partition"), &rolling["partition"]);
    let path = path.child("maxUnavailable");
    let unavailable = &rolling["maxUnavailable"];
    workload::validate_bounded_amount(report, &path, unavailable);
    if workload::is_zero(unavailable) {
        report.invalid(&path, unavailable.clone(), "cannot be 0");
    }
}

fn validate_claim_templates(report: &mut Report, list: &Path<'_>, templates: &[Value]) {
    for (index, template) in templates.iter().enumerate() {
        let path = list.index(index);
        let meta = &template["metadata"];
        let meta_path = path.child("metadata");
        report.name(&meta_path.child("name"), &meta["name"], names::dns_label);
        if templates
            .iter()
            .take(index)
            .any(|earlier| object::name(earlier) == object::name(template))
        {
            report.duplicate(&meta_path.child("name"), object::name(template));
        }
        metadata::validate_labels(report, &meta_path.child("labels"), &meta["labels"]);
        metadata::validate_annotations(report, &meta_path.child("annotations"), meta);
        claim::validate_spec(report, &path.child("spec"), &template["spec"]);
        resources::warn_of_fractional_bytes(
            report,
            &path.child("resources"),
            &template["spec"]["resources"],
            &["requests"],
        );
    }
}

/// Adds a volume to the pod template for each volumeClaimTemplate, since containers may mount them.
fn add_claim_volumes(spec: &Value) -> Value {
    let claim_names =
        || items(spec, CLAIMS).iter().map(object::name).filter(|name| !name.is_empty());
    let mut extended = spec.clone();
    // The controller overwrites these fields.
    if let Some(Value::Object(pod)) = extended.pointer_mut("/template/spec") {
        pod.remove("hostname");
        pod.remove("subdomain");
    }
    if claim_names().next().is_some() {
        let declared = items(&spec["template"]["spec"], "volumes").iter();
        let declared =
            declared.filter(|volume| claim_names().all(|name| volume["name"] != name)).cloned();
        let claimed = claim_names()
            .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let pod = child_mut(child_mut(ensure_map(&mut extended), "template"), "spec");
        pod.insert("volumes".to_owned(), declared.chain(claimed).collect());
    }
    extended
}

/// Validates the pods' hostnames, which have the form `NAME-ORDINAL.SERVICE`.
fn validate_host_names(report: &mut Report, set: &Value) {
    let path = Path::Root.child("spec");
    let spec = at(set, &["spec"]);
    let service = text(spec, "serviceName");
    if !service.is_empty() {
        report.reasons(&path.child("serviceName"), service, names::dns_label(service));
    }
    let first = &spec["ordinals"]["start"];
    report.not_negative(&path.child("ordinals").child("start"), first);
    let end = first
        .as_i64()
        .unwrap_or_default()
        .saturating_add(spec["replicas"].as_i64().unwrap_or_default());
    workload::validate_numbered_hosts(report, object::name(set), end);
}
