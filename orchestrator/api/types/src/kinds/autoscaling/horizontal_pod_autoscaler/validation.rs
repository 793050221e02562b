//! HorizontalPodAutoscaler validation.

use serde_json::Value;

use super::source_field;
use super::v1::REST;
use crate::object::annotation;
use crate::validation::selector::label_selector;
use crate::validation::{Path, Report, items, text};
use crate::{names, quantity};

pub(super) fn autoscaler(report: &mut Report, object: &Value) {
    if let Some(rest) = annotation(object, REST) {
        let detail = "must keep the value set by the server, and is allowed only in autoscaling/v1";
        report.invalid(&Path::Root.child("metadata").child("annotations").key(REST), rest, detail);
    }
    let (path, spec) = (Path::Root.child("spec"), &object["spec"]);
    let target = &spec["scaleTargetRef"];
    reference(report, &path.child("scaleTargetRef"), target);
    let version = text(target, "apiVersion");
    if target["kind"] != "ReplicationController" && version.find('/').is_none_or(|at| at == 0) {
        report.invalid(
            &path.child("scaleTargetRef.apiVersion"),
            version,
            "apiVersion must specify API group",
        );
    }
    report.positive(&path.child("minReplicas"), &spec["minReplicas"]);
    let has_own_source =
        |metric: &Value| metric["type"] == "Object" || metric["type"] == "External";
    if spec["minReplicas"] == 0 && !items(spec, "metrics").iter().any(has_own_source) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        report.forbidden(&path.child("metrics"), detail);
    }
    let most = spec["maxReplicas"].as_i64().unwrap_or_default();
    if Some(most) < spec["minReplicas"].as_i64() {
        let detail = "must be greater than or equal to `minReplicas`";
        report.invalid(&path.child("maxReplicas"), most, detail);
    }
    for (index, it) in items(spec, "metrics").iter().enumerate() {
        metric(report, &path.child("metrics").index(index), it);
    }
    for direction in ["scaleUp", "scaleDown"] {
        if let Some(it) = spec["behavior"].get(direction) {
            rules(report, &path.child("behavior").child(direction), it);
        }
    }
}

fn metric(report: &mut Report, path: &Path<'_>, metric: &Value) {
    let Some(field) = source_field(metric) else {
        if text(metric, "type").is_empty() {
            report.required(&path.child("type"), "must specify a metric source type");
        }
        let known = ["ContainerResource", "External", "Object", "Pods", "Resource"];
        return report.not_supported(&path.child("type"), &metric["type"], &known);
    };
    let Some(source) = metric.get(field) else { return report.required(&path.child(field), "") };
    for other in ["resource", "containerResource", "pods", "object", "external"] {
        if other != field && !metric[other].is_null() {
            report.forbidden(&path.child(other), "must populate the given metric source only");
        }
    }
    let path = path.child(field);
    if matches!(field, "pods" | "object" | "external") {
        return custom_metric(report, &path, field, source);
    }
    report.required_one_of(&path.child("name"), &source["name"], &["cpu", "memory"]);
    if field == "containerResource" {
        if !text(source, "name").is_empty() {
            crate::validation::resources::container_name(
                report,
                &path.child("name"),
                text(source, "name"),
            );
        }
        report.name(&path.child("container"), &source["container"], names::dns_label);
    }
    let (path, target) = (path.child("target"), &source["target"]);
    metric_target(report, &path, target, &["AverageValue", "Utilization", "Value"]);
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
fn custom_metric(report: &mut Report, path: &Path<'_>, field: &str, source: &Value) {
    let (within, metric) = (path.child("metric"), &source["metric"]);
    report.name(&within.child("name"), &metric["name"], names::path_segment);
    label_selector(report, &within.child("selector"), &metric["selector"]);
    if field == "object" {
        reference(report, &path.child("describedObject"), &source["describedObject"]);
    }
    let (path, target) = (path.child("target"), &source["target"]);
    let known: &[&str] =
        if field == "pods" { &["AverageValue"] } else { &["AverageValue", "Value"] };
    metric_target(report, &path, target, known);
    let has_no_value = target["value"].is_null() && target["averageValue"].is_null();
    let wanted = if target["type"] == "Value" && !has_no_value { "value" } else { "averageValue" };
    if target[wanted].is_null() {
        report.required(&path.child(wanted), &format!("must specify a positive target {wanted}"));
    }
    if field == "external" && !target["value"].is_null() && !target["averageValue"].is_null() {
        report.forbidden(
            &path.child("value"),
            "may not set both a target value for metric and a per-pod target",
        );
    }
}

fn reference(report: &mut Report, path: &Path<'_>, reference: &Value) {
    for field in ["kind", "name"] {
        report.name(&path.child(field), &reference[field], names::path_segment);
    }
    let version = text(reference, "apiVersion");
    if version.matches('/').count() > 1 {
        report.invalid(&path.child("apiVersion"), version, "must be `version` or `group/version`");
    }
}

fn metric_target(report: &mut Report, path: &Path<'_>, target: &Value, types: &[&str]) {
    let kind = text(target, "type");
    if kind.is_empty() {
        report.required(&path.child("type"), "must specify a metric target type");
    }
    if !types.contains(&kind) {
        report.invalid(&path.child("type"), kind, &format!("must be {}", types.join(" or ")));
    }
    report.positive(&path.child("averageUtilization"), &target["averageUtilization"]);
    for field in ["value", "averageValue"] {
        amount(report, path, target, field);
    }
}

fn amount(report: &mut Report, path: &Path<'_>, target: &Value, field: &str) {
    if quantity::of(&target[field]).is_some_and(|it| it.is_zero() || it.is_negative()) {
        report.invalid(&path.child(field), target[field].clone(), "must be positive");
    }
}

fn rules(report: &mut Report, path: &Path<'_>, rules: &Value) {
    between(report, path, rules, "stabilizationWindowSeconds", [0, 3600]);
    report.one_of(&path.child("selectPolicy"), &rules["selectPolicy"], &["Disabled", "Max", "Min"]);
    if quantity::of(&rules["tolerance"]).is_some_and(quantity::Quantity::is_negative) {
        let detail = "must be greater than or equal to 0";
        report.invalid(&path.child("tolerance"), rules["tolerance"].clone(), detail);
    }
    let (list, policies) = (path.child("policies"), items(rules, "policies"));
    if policies.is_empty() {
        report.required(&list, "must specify at least one policy");
    }
    for (index, policy) in policies.iter().enumerate() {
        let path = list.index(index);
        report.one_of(&path.child("type"), &text(policy, "type").into(), &["Percent", "Pods"]);
        between(report, &path, policy, "value", [1, i32::MAX.into()]);
        between(report, &path, policy, "periodSeconds", [1, 1800]);
    }
}

fn between(
    report: &mut Report,
    path: &Path<'_>,
    owner: &Value,
    field: &str,
    [least, most]: [i64; 2],
) {
    let number = owner[field].as_i64().unwrap_or_default();
    if !(least..=most).contains(&number) {
        report.invalid(&path.child(field), number, &format!("must be between {least} and {most}"));
    }
}
