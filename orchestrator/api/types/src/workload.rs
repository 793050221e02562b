//! Validation and table helpers shared by workload kinds, which create pods from a template.

use serde_json::{Value, json};

use crate::int_or_string::{self, Rounding};
use crate::kinds::core::pod;
use crate::object::{self, at, list_at, str_at};
use crate::resource::Subresource;
use crate::selector::LabelSelector;
use crate::table::{Column, NONE, string};
use crate::validation::{Path, Report, entries, metadata, selector as selectors, text};

/// Validates replicas, selector and template. `kind_name` is the kind's name in error messages.
pub(crate) fn validate(report: &mut Report, kind_name: &str, spec: &Value) {
    let root = Path::Root;
    let path = root.child("spec");
    report.not_negative(&path.child("replicas"), &spec["replicas"]);
    report.not_negative(&path.child("minReadySeconds"), &spec["minReadySeconds"]);
    let selected = validate_selector(report, &path.child("selector"), kind_name, &spec["selector"]);
    validate_long_running_template(
        report,
        &path.child("template"),
        selected.as_ref(),
        &spec["template"],
    );
}

/// Validates a workload's selector and returns it if it is valid. As in Kubernetes, the errors differ slightly by
/// `kind_name`.
pub(crate) fn validate_selector(
    report: &mut Report,
    path: &Path<'_>,
    kind_name: &str,
    object: &Value,
) -> Option<LabelSelector> {
    if object.is_null() {
        if kind_name != "daemonset" {
            report.required(path, "");
        }
        return Some(LabelSelector::nothing());
    }
    let errors_before = report.count();
    selectors::validate_label_selector(report, path, object);
    let has_errors = report.count() > errors_before;
    let selector = if has_errors { None } else { LabelSelector::from_object(object).ok() };
    match &selector {
        None if kind_name != "job" && kind_name != "daemonset" => {
            report.invalid(path, object.clone(), "invalid label selector");
        }
        Some(selector) if selector.matches_all() => {
            report.invalid(
                path,
                object.clone(),
                &format!("empty selector is invalid for {kind_name}"),
            );
        }
        _ => {}
    }
    selector
}

/// Validates a template for pods that run until they are deleted.
pub(crate) fn validate_long_running_template(
    report: &mut Report,
    path: &Path<'_>,
    selector: Option<&LabelSelector>,
    template: &Value,
) {
    if template.is_null() {
        report.required(path, "");
        return;
    }
    validate_selected_template(report, path, selector, template);
    let path = path.child("spec");
    let spec = at(template, &["spec"]);
    if text(spec, "restartPolicy") != "Always" {
        report.not_supported(&path.child("restartPolicy"), &spec["restartPolicy"], &["Always"]);
    }
    if !spec["activeDeadlineSeconds"].is_null() {
        let detail = "activeDeadlineSeconds is only supported in the template of a Job";
        report.forbidden(&path.child("activeDeadlineSeconds"), detail);
    }
}

/// Validates a template whose labels must match `selector`.
pub(crate) fn validate_selected_template(
    report: &mut Report,
    path: &Path<'_>,
    selector: Option<&LabelSelector>,
    template: &Value,
) {
    if selector.is_some_and(|selector| !selector.matches(template)) {
        let labels = at(template, &["metadata", "labels"]);
        let labels = if labels.is_null() { json!({}) } else { labels.clone() };
        let detail = "`selector` does not match template `labels`";
        report.invalid(&path.child("metadata").child("labels"), labels, detail);
    }
    validate_template(report, path, template);
}

/// Validates a pod template at any path.
pub(crate) fn validate_template(report: &mut Report, path: &Path<'_>, template: &Value) {
    // Kubernetes leaves `metadata` out of these paths.
    let labels = at(template, &["metadata", "labels"]);
    metadata::validate_labels(report, &path.child("labels"), labels);
    metadata::validate_annotations(report, &path.child("annotations"), at(template, &["metadata"]));
    pod::validate_template(report, path, template);
}

/// Validates a count or a percentage.
pub(crate) fn validate_amount(report: &mut Report, path: &Path<'_>, value: &Value) {
    report.not_negative(path, value);
    if value.is_string() && int_or_string::percentage(value).is_none() {
        let detail = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";
        report.invalid(path, value.clone(), detail);
    }
}

/// Validates a count, or a percentage of at most 100.
pub(crate) fn validate_bounded_amount(report: &mut Report, path: &Path<'_>, value: &Value) {
    validate_amount(report, path, value);
    if int_or_string::percentage(value).is_some_and(|percent| percent > 100) {
        report.invalid(path, value.clone(), "must not be greater than 100%");
    }
}

/// Whether a count or percentage is zero for any total.
pub(crate) fn is_zero(amount: &Value) -> bool {
    int_or_string::resolve(amount, 100, Rounding::Up) == Some(0)
}

/// Checks that `name` plus any ordinal below `end` is a valid pod hostname.
pub(crate) fn validate_numbered_hosts(report: &mut Report, name: &str, end: i64) {
    let last = format!("{name}-{}", end.saturating_sub(1));
    if end > 0 && !name.is_empty() && !crate::names::dns_label(&last).is_empty() {
        let detail = format!("its pod {last} would not have a valid host name");
        report.invalid(&Path::Root.child("metadata").child("name"), name, &detail);
    }
}

/// Rejects selectors on labels that the controller sets, since it would then fail to find its own pods and revisions.
pub(crate) fn forbid_reserved_labels(report: &mut Report, spec: &Value, labels: &[&str]) {
    let keys = list_at(spec, &["selector", "matchExpressions"])
        .iter()
        .map(|expression| text(expression, "key"));
    let keys = keys.chain(entries(&spec["selector"], "matchLabels").map(|(label, _)| label));
    for label in keys.filter(|label| labels.contains(label)) {
        let detail = format!("the label {label} is set by the controller");
        report.forbidden(&Path::Root.child("spec").child("selector"), &detail);
    }
}

/// Defaults an unlabelled object's labels to those of its pod template.
pub(crate) fn inherit_labels(object: &mut Value) {
    let labels = at(object, &["spec", "template", "metadata", "labels"]).clone();
    if object::labels(object).next().is_none() && !labels.is_null() {
        object::set_metadata(object, "labels", Some(labels));
    }
}

/// Rejects a change of the selector.
pub(crate) fn forbid_selector_change(report: &mut Report, new: &Value, old: &Value) {
    let root = Path::Root;
    let new = at(new, &["spec", "selector"]);
    let old = at(old, &["spec", "selector"]);
    report.immutable(&root.child("spec").child("selector"), new, old);
}

/// Rejects negative and inconsistent counts in the status.
pub(crate) fn validate_status(report: &mut Report, object: &Value) {
    let path = Path::Root.child("status");
    for (field, count) in entries(object, "status") {
        report.not_negative(&path.child(field), count);
    }
    let count = |field: &str| object["status"][field].as_i64().unwrap_or_default();
    let subsets: &[&str] = match text(object, "kind") {
        "Deployment" => &["updatedReplicas"],
        "StatefulSet" => &["currentReplicas", "updatedReplicas"],
        _ => &["fullyLabeledReplicas"],
    };
    let pairs = subsets
        .iter()
        .chain(&["readyReplicas", "availableReplicas"])
        .map(|field| (*field, "replicas"));
    for (part, whole) in pairs.chain([("availableReplicas", "readyReplicas")]) {
        if count(part) > count(whole) {
            report.ratcheted().invalid(
                &path.child(part),
                count(part),
                &format!("cannot be greater than status.{whole}"),
            );
        }
    }
}

/// Rejects a lower collision count, which would bring back the name of a revision that collided.
pub(crate) fn validate_collision_count(report: &mut Report, new: &Value, old: &Value) {
    let [new, old] = [new, old].map(|object| object["status"]["collisionCount"].as_i64());
    if new < old {
        report.ratcheted().invalid(
            &Path::Root.child("status.collisionCount"),
            new.unwrap_or_default(),
            "cannot be decremented",
        );
    }
}

/// Warns about problems in the pod template at the dotted path `field`, unless an update leaves the desired state
/// unchanged.
pub(crate) fn warn_of_template(
    report: &mut Report,
    object: &Value,
    old: Option<&Value>,
    field: &str,
) {
    if old.is_none_or(|old| object::generation(old) != object::generation(object)) {
        let template = field.split('.').fold(object, |value, name| &value[name]);
        pod::warn_of_template(report, &Path::Root.child(field), template);
    }
}

/// Warns about a new workload whose name is not a DNS label.
pub(crate) fn warn_of_pod_names(report: &mut Report, object: &Value, old: Option<&Value>) {
    if old.is_none() {
        warn_of_name(report, object, "Pod names and hostnames");
    }
}

pub(crate) fn warn_of_name(report: &mut Report, object: &Value, usage: &str) {
    let reasons = crate::names::dns_label(object::name(object)).join(" ");
    if !reasons.is_empty() {
        let advice = "which can result in surprising behavior; a DNS label is recommended";
        report.warn(
            &Path::Root.child("metadata.name"),
            &format!("this is used in {usage}, {advice}: [{reasons}]"),
        );
    }
}

/// The scale and status subresources.
pub(crate) fn subresources() -> Vec<Subresource> {
    vec![Subresource::scale(), Subresource::status()]
}

/// The columns of [`template_cells`].
pub(crate) fn template_columns() -> [Column; 3] {
    [
        string("Containers", "The names of the containers in the template.").wide(),
        string("Images", "The images of the containers in the template.").wide(),
        string("Selector", "Label selector for the workload's pods.").wide(),
    ]
}

pub(crate) fn template_cells(object: &Value) -> [Value; 3] {
    let [containers, images] = container_cells(at(object, &["spec", "template"]));
    let selector = object.get("spec").and_then(|spec| spec.get("selector"));
    let selector = match selector.map(LabelSelector::from_object) {
        Some(Ok(selector)) if selector.matches_all() => NONE.to_owned(),
        Some(Ok(selector)) => selector.to_string(),
        Some(Err(_)) => "<error>".to_owned(),
        None => NONE.to_owned(),
    };
    [containers, images, Value::from(selector)]
}

/// Names and images of a template's containers.
pub(crate) fn container_cells(template: &Value) -> [Value; 2] {
    let containers = list_at(template, &["spec", "containers"]);
    ["name", "image"].map(|field| {
        let texts =
            containers.iter().map(|container| str_at(container, &[field]).unwrap_or_default());
        Value::from(texts.collect::<Vec<_>>().join(","))
    })
}
