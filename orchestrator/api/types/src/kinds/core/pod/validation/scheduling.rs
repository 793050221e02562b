//! Validation of pod scheduling constraints: tolerations, affinity and topology spread.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::names;
use crate::object::{at, i64_at};
use crate::validation::{Path, Report, entries, items, selector, text};

pub(in super::super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub(in super::super) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// Maximum number of pod affinity terms, and of pod anti-affinity terms. Each may require the scheduler to scan all
/// pods.
const MOST_POD_TERMS: usize = 16;
const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

pub(crate) fn validate_tolerations(report: &mut Report, list: &Path<'_>, spec: &Value) {
    for (index, toleration) in items(spec, "tolerations").iter().enumerate() {
        let path = list.index(index);
        let key = text(toleration, "key");
        let operator = text(toleration, "operator");
        let effect = text(toleration, "effect");
        if !key.is_empty() {
            report.reasons(&path.child("key"), key, names::qualified_name(key));
        } else if operator != "Exists" {
            let detail = r#"operator must be Exists when `key` is empty, which means "match all values and all keys""#;
            report.invalid(&path.child("operator"), operator, detail);
        }
        if !toleration["tolerationSeconds"].is_null() && effect != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            report.invalid(&path.child("effect"), effect, detail);
        }
        let value = text(toleration, "value");
        match operator {
            "" | "Equal" => {
                report.reasons(&path.child("operator"), value, names::label_value(value));
            }
            "Exists" if !value.is_empty() => {
                let detail = "value must be empty when `operator` is 'Exists'";
                report.invalid(&path.child("operator"), toleration.clone(), detail);
            }
            "Exists" => {}
            _ => report.not_supported(
                &path.child("operator"),
                &toleration["operator"],
                &["Equal", "Exists"],
            ),
        }
        if !effect.is_empty() {
            report.one_of(&path.child("effect"), &toleration["effect"], &EFFECTS);
        }
    }
}

pub(super) fn validate_affinity(report: &mut Report, path: &Path<'_>, affinity: &Value) {
    let node = path.child("nodeAffinity");
    let required = at(affinity, &["nodeAffinity", REQUIRED]);
    if !required.is_null() {
        validate_node_selector(report, &node.child(REQUIRED), required);
    }
    report.ratcheted().check_each(
        &node,
        &affinity["nodeAffinity"],
        PREFERRED,
        |report, path, term| {
            validate_weight(report, path, term);
            validate_node_term(report, &path.child("preference"), &term["preference"]);
        },
    );
    for kind in ["podAffinity", "podAntiAffinity"] {
        let path = path.child(kind);
        let term_count =
            items(&affinity[kind], REQUIRED).len() + items(&affinity[kind], PREFERRED).len();
        if term_count > MOST_POD_TERMS {
            report.too_many(&path, term_count, MOST_POD_TERMS);
        }
        for (index, term) in items(&affinity[kind], REQUIRED).iter().enumerate() {
            validate_pod_term(report, &path.child(REQUIRED).index(index), term);
        }
        let list = path.child(PREFERRED);
        for (index, preferred) in items(&affinity[kind], PREFERRED).iter().enumerate() {
            let path = list.index(index);
            validate_weight(report, &path, preferred);
            validate_pod_term(
                report,
                &path.child("podAffinityTerm"),
                &preferred["podAffinityTerm"],
            );
        }
    }
}

fn validate_pod_term(report: &mut Report, path: &Path<'_>, term: &Value) {
    if text(term, "topologyKey").is_empty() {
        report.required(&path.child("topologyKey"), "can not be empty");
    }
    report.syntax(&path.child("topologyKey"), &term["topologyKey"], names::qualified_name);
    for name in items(term, "namespaces") {
        report.ratcheted().syntax(&path.child("namespace"), name, names::dns_label);
    }
    validate_label_keys(report.ratcheted(), path, term);
    for field in ["labelSelector", "namespaceSelector"] {
        selector::validate_label_selector(report, &path.child(field), &term[field]);
    }
}

fn validate_weight(report: &mut Report, path: &Path<'_>, term: &Value) {
    let weight = term["weight"].as_i64().unwrap_or_default();
    if !(1..=100).contains(&weight) {
        report.invalid(&path.child("weight"), weight, "must be in the range 1-100");
    }
}

/// Validates the `matchLabelKeys` and `mismatchLabelKeys` of an affinity term or a spread constraint.
fn validate_label_keys(report: &mut Report, path: &Path<'_>, term: &Value) {
    let selector = &term["labelSelector"];
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        if selector.is_null() && !items(term, field).is_empty() {
            report.forbidden(
                &path.child(field),
                "must not be specified when labelSelector is not set",
            );
        } else {
            report.check_each(path, term, field, |report, path, key| {
                report.syntax(path, key, names::qualified_name);
            });
        }
    }
    // A pod's selector has each of these keys once, because they were merged into it.
    let mut keys: BTreeSet<_> = entries(selector, "matchLabels").map(|(key, _)| key).collect();
    let expressions =
        items(selector, "matchExpressions").iter().map(|expression| text(expression, "key"));
    let repeated: BTreeSet<_> = expressions.filter(|key| !keys.insert(*key)).collect();
    let mismatch_keys: BTreeSet<_> =
        items(term, "mismatchLabelKeys").iter().filter_map(Value::as_str).collect();
    for (index, key) in items(term, "matchLabelKeys").iter().filter_map(Value::as_str).enumerate() {
        if repeated.contains(key) {
            report.invalid(
                &path.index(index),
                key,
                "exists in both matchLabelKeys and labelSelector",
            );
        }
        if mismatch_keys.contains(key) {
            report.invalid(
                &path.child("matchLabelKeys").index(index),
                key,
                "exists in both matchLabelKeys and mismatchLabelKeys",
            );
        }
    }
}

/// Validates the scheduling gates and readiness gates.
pub(super) fn validate_gates(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let mut seen_names = BTreeSet::new();
    report.check_each(path, spec, "schedulingGates", |report, path, gate| {
        report.syntax(path, &gate["name"], names::qualified_name);
        if !seen_names.insert(text(gate, "name")) {
            report.duplicate(path, text(gate, "name"));
        }
    });
    report.check_each(path, spec, "readinessGates", |report, path, gate| {
        report.syntax(&path.child("conditionType"), &gate["conditionType"], names::qualified_name);
    });
}

fn validate_node_name_requirement(report: &mut Report, path: &Path<'_>, requirement: &Value) {
    match text(requirement, "operator") {
        "In" | "NotIn" if items(requirement, "values").len() > 1 => {
            report.required(
                &path.child("values"),
                "must be only one value for a node field selector",
            );
        }
        operator @ ("Exists" | "DoesNotExist" | "Gt" | "Lt") => {
            report.invalid(&path.child("operator"), operator, "not a valid selector operator");
        }
        _ => {}
    }
    report.check_each(path, requirement, "values", |report, path, name| {
        report.syntax(path, name, names::dns_subdomain);
    });
}

/// Validates the node selector of a pod or a PersistentVolume.
pub(crate) fn validate_node_selector(report: &mut Report, path: &Path<'_>, selector: &Value) {
    let path = path.child("nodeSelectorTerms");
    let terms = items(selector, "nodeSelectorTerms");
    if terms.is_empty() {
        report.required(&path, "must have at least one node selector term");
    }
    for (index, term) in terms.iter().enumerate() {
        validate_node_term(report, &path.index(index), term);
        report.ratcheted().check_each(
            &path.index(index),
            term,
            "matchExpressions",
            |report, path, expression| {
                report.check_each(path, expression, "values", |report, path, value| {
                    report.syntax(path, value, names::label_value);
                });
            },
        );
    }
}

/// Validates the requirements of a node selector term. Each operator needs its own number of values.
fn validate_node_term(report: &mut Report, path: &Path<'_>, term: &Value) {
    for field in ["matchExpressions", "matchFields"] {
        for (index, requirement) in items(term, field).iter().enumerate() {
            let list = path.child(field);
            let path = list.index(index);
            let value_count = items(requirement, "values").len();
            match text(requirement, "operator") {
                "In" | "NotIn" if value_count == 0 => {
                    report.required(
                        &path.child("values"),
                        "must be specified when `operator` is 'In' or 'NotIn'",
                    );
                }
                "Exists" | "DoesNotExist" | "Gt" | "Lt" if field == "matchFields" => {}
                "Exists" | "DoesNotExist" if value_count > 0 => {
                    let detail =
                        "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                    report.forbidden(&path.child("values"), detail);
                }
                "Gt" | "Lt" if value_count != 1 => {
                    let detail = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                    report.required(&path.child("values"), detail);
                }
                "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
                other => {
                    report.invalid(&path.child("operator"), other, "not a valid selector operator");
                }
            }
            let key = text(requirement, "key");
            if field == "matchExpressions" {
                report.reasons(&path.child("key"), key, names::qualified_name(key));
            } else if key != "metadata.name" {
                report.invalid(&path.child("key"), key, "not a valid field selector key");
            }
            if field == "matchFields" {
                validate_node_name_requirement(report.ratcheted(), &path, requirement);
            }
        }
    }
}

pub(super) fn validate_topology_spread(report: &mut Report, list: &Path<'_>, spec: &Value) {
    let mut indexes = BTreeMap::new();
    for (index, constraint) in items(spec, "topologySpreadConstraints").iter().enumerate() {
        let path = list.index(index);
        let skew = i64_at(constraint, &["maxSkew"]).unwrap_or_default();
        if skew <= 0 {
            report.invalid(&path.child("maxSkew"), skew, "must be greater than zero");
        }
        let key = text(constraint, "topologyKey");
        let action = text(constraint, "whenUnsatisfiable");
        if key.is_empty() {
            report.required(&path.child("topologyKey"), "can not be empty");
        }
        if let Some(earlier) = indexes.insert((key, action), index) {
            report.ratcheted().duplicate(
                &list.index(earlier).child("{topologyKey, whenUnsatisfiable}"),
                format!("{{{key}, {action}}}"),
            );
        }
        if let Some(domains) = constraint["minDomains"].as_i64() {
            let report = report.ratcheted();
            let path = path.child("minDomains");
            if domains <= 0 {
                report.invalid(&path, domains, "must be greater than zero");
            }
            if action != "DoNotSchedule" {
                report.invalid(&path, domains, "requires whenUnsatisfiable: DoNotSchedule");
            }
        }
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            report.ratcheted().one_of(&path.child(field), &constraint[field], &["Honor", "Ignore"]);
        }
        validate_label_keys(report.ratcheted(), &path, constraint);
        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        report.one_of(&path.child("whenUnsatisfiable"), &constraint["whenUnsatisfiable"], &actions);
        if constraint["whenUnsatisfiable"].is_null() {
            report.not_supported(&path.child("whenUnsatisfiable"), &Value::from(""), &actions);
        }
        selector::validate_label_selector(
            report,
            &path.child("labelSelector"),
            &constraint["labelSelector"],
        );
    }
}
