//! HorizontalPodAutoscaler validation.

use serde_json::Value;

use super::source_field;
use super::v1::REST;
use crate::object::annotation;
use crate::validation::selector::validate_label_selector;
use crate::validation::{Path, Report, items, text};
use crate::{names, quantity};

pub(super) fn validate_autoscaler(report: &mut Report, object: &Value) {
    if let Some(v2_fields) = annotation(object, REST) {
        let detail = "must keep the value set by the server, and is allowed only in autoscaling/v1";
        report.invalid(
            &Path::Root.child("metadata").child("annotations").key(REST),
            v2_fields,
            detail,
        );
    }
    let path = Path::Root.child("spec");
    let spec = &object["spec"];
    let target = &spec["scaleTargetRef"];
    validate_reference(report, &path.child("scaleTargetRef"), target);
    let version = text(target, "apiVersion");
    if target["kind"] != "ReplicationController" && version.find('/').is_none_or(|slash| slash == 0)
    {
        report.invalid(
            &path.child("scaleTargetRef.apiVersion"),
            version,
            "apiVersion must specify API group",
        );
    }
    report.positive(&path.child("minReplicas"), &spec["minReplicas"]);
    let works_without_pods =
        |metric: &Value| metric["type"] == "Object" || metric["type"] == "External";
    if spec["minReplicas"] == 0 && !items(spec, "metrics").iter().any(works_without_pods) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        report.forbidden(&path.child("metrics"), detail);
    }
    let max_replicas = spec["maxReplicas"].as_i64().unwrap_or_default();
    if Some(max_replicas) < spec["minReplicas"].as_i64() {
        let detail = "must be greater than or equal to `minReplicas`";
        report.invalid(&path.child("maxReplicas"), max_replicas, detail);
    }
    for (index, metric) in items(spec, "metrics").iter().enumerate() {
        validate_metric(report, &path.child("metrics").index(index), metric);
    }
    for direction in ["scaleUp", "scaleDown"] {
        if let Some(rules) = spec["behavior"].get(direction) {
            validate_scaling_rules(report, &path.child("behavior").child(direction), rules);
        }
    }
}

/// Validates an entry of `spec.metrics`, which must have the one source that its type names.
fn validate_metric(report: &mut Report, path: &Path<'_>, metric: &Value) {
    let Some(field) = source_field(metric) else {
        if text(metric, "type").is_empty() {
            report.required(&path.child("type"), "must specify a metric source type");
        }
        let supported = ["ContainerResource", "External", "Object", "Pods", "Resource"];
        return report.not_supported(&path.child("type"), &metric["type"], &supported);
    };
    let Some(source) = metric.get(field) else { return report.required(&path.child(field), "") };
    for other in ["resource", "containerResource", "pods", "object", "external"] {
        if other != field && !metric[other].is_null() {
            report.forbidden(&path.child(other), "must populate the given metric source only");
        }
    }
    let path = path.child(field);
    if matches!(field, "pods" | "object" | "external") {
        return validate_custom_metric(report, &path, field, source);
    }
    report.required_one_of(&path.child("name"), &source["name"], &["cpu", "memory"]);
    if field == "containerResource" {
        if !text(source, "name").is_empty() {
            crate::validation::resources::validate_container_name(
                report,
                &path.child("name"),
                text(source, "name"),
            );
        }
        report.name(&path.child("container"), &source["container"], names::dns_label);
    }
    let path = path.child("target");
    let target = &source["target"];
    validate_metric_target(report, &path, target, &["AverageValue", "Utilization", "Value"]);
    match (target["averageUtilization"].is_null(), target["averageValue"].is_null()) {
        (true, true) => report.required(
            &path.child("averageUtilization"),
            "must set either a target raw value or a target utilization",
        ),
        (false, false) => report.forbidden(
            &path.child("averageValue"),
            "may not set both a target raw value and a target utilization",
        ),
        _ => {}
    }
}

/// Validates a custom or external metric. Its names become URL path segments.
fn validate_custom_metric(report: &mut Report, path: &Path<'_>, field: &str, source: &Value) {
    let metric_path = path.child("metric");
    let metric = &source["metric"];
    report.name(&metric_path.child("name"), &metric["name"], names::path_segment);
    validate_label_selector(report, &metric_path.child("selector"), &metric["selector"]);
    if field == "object" {
        validate_reference(report, &path.child("describedObject"), &source["describedObject"]);
    }
    let path = path.child("target");
    let target = &source["target"];
    let target_types: &[&str] =
        if field == "pods" { &["AverageValue"] } else { &["AverageValue", "Value"] };
    validate_metric_target(report, &path, target, target_types);
    let has_no_value = target["value"].is_null() && target["averageValue"].is_null();
    let required_field =
        if target["type"] == "Value" && !has_no_value { "value" } else { "averageValue" };
    if target[required_field].is_null() {
        report.required(
            &path.child(required_field),
            &format!("must specify a positive target {required_field}"),
        );
    }
    if field == "external" && !target["value"].is_null() && !target["averageValue"].is_null() {
        report.forbidden(
            &path.child("value"),
            "may not set both a target value for metric and a per-pod target",
        );
    }
}

fn validate_reference(report: &mut Report, path: &Path<'_>, reference: &Value) {
    for field in ["kind", "name"] {
        report.name(&path.child(field), &reference[field], names::path_segment);
    }
    let version = text(reference, "apiVersion");
    if version.matches('/').count() > 1 {
        report.invalid(&path.child("apiVersion"), version, "must be `version` or `group/version`");
    }
}

fn validate_metric_target(report: &mut Report, path: &Path<'_>, target: &Value, types: &[&str]) {
    let kind = text(target, "type");
    if kind.is_empty() {
        report.required(&path.child("type"), "must specify a metric target type");
    }
    if !types.contains(&kind) {
        report.invalid(&path.child("type"), kind, &format!("must be {}", types.join(" or ")));
    }
    report.positive(&path.child("averageUtilization"), &target["averageUtilization"]);
    for field in ["value", "averageValue"] {
        require_positive_quantity(report, path, target, field);
    }
}

fn require_positive_quantity(report: &mut Report, path: &Path<'_>, target: &Value, field: &str) {
    if quantity::from_value(&target[field])
        .is_some_and(|amount| amount.is_zero() || amount.is_negative())
    {
        report.invalid(&path.child(field), target[field].clone(), "must be positive");
    }
}

/// Validates `behavior.scaleUp` or `behavior.scaleDown`.
fn validate_scaling_rules(report: &mut Report, path: &Path<'_>, rules: &Value) {
    require_between(report, path, rules, "stabilizationWindowSeconds", [0, 3600]);
    report.one_of(&path.child("selectPolicy"), &rules["selectPolicy"], &["Disabled", "Max", "Min"]);
    if quantity::from_value(&rules["tolerance"]).is_some_and(quantity::Quantity::is_negative) {
        let detail = "must be greater than or equal to 0";
        report.invalid(&path.child("tolerance"), rules["tolerance"].clone(), detail);
    }
    let list = path.child("policies");
    let policies = items(rules, "policies");
    if policies.is_empty() {
        report.required(&list, "must specify at least one policy");
    }
    for (index, policy) in policies.iter().enumerate() {
        let path = list.index(index);
        report.one_of(&path.child("type"), &text(policy, "type").into(), &["Percent", "Pods"]);
        require_between(report, &path, policy, "value", [1, i32::MAX.into()]);
        require_between(report, &path, policy, "periodSeconds", [1, 1800]);
    }
}

fn require_between(
    report: &mut Report,
    path: &Path<'_>,
    owner: &Value,
    field: &str,
    [min, max]: [i64; 2],
) {
    let number = owner[field].as_i64().unwrap_or_default();
    if !(min..=max).contains(&number) {
        report.invalid(&path.child(field), number, &format!("must be between {min} and {max}"));
    }
}
