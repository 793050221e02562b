//! Validation of pod scheduling constraints: tolerations, affinity and topology spread.

use serde_json::Value;

use crate::names;
use crate::object::{at, i64_at};
use crate::validation::{Path, Report, items, selector, text};

/// Each term may require the scheduler to scan all pods.
const MOST_POD_TERMS: usize = 16;
const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

pub(crate) fn tolerations(report: &mut Report, list: &Path<'_>, spec: &Value) {
    for (index, toleration) in items(spec, "tolerations").iter().enumerate() {
        let path = list.index(index);
        let (key, operator, effect) =
            (text(toleration, "key"), text(toleration, "operator"), text(toleration, "effect"));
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

pub(super) fn affinity(report: &mut Report, path: &Path<'_>, affinity: &Value) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    let node = path.child("nodeAffinity");
    let required = at(affinity, &["nodeAffinity", REQUIRED]);
    if !required.is_null() {
        node_selector(report, &node.child(REQUIRED), required);
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let path = path.child(kind);
        let terms =
            items(&affinity[kind], REQUIRED).len() + items(&affinity[kind], PREFERRED).len();
        if terms > MOST_POD_TERMS {
            report.too_many(&path, terms, MOST_POD_TERMS);
        }
        for (index, term) in items(&affinity[kind], REQUIRED).iter().enumerate() {
            pod_term(report, &path.child(REQUIRED).index(index), term);
        }
        let list = path.child(PREFERRED);
        for (index, preferred) in items(&affinity[kind], PREFERRED).iter().enumerate() {
            let (path, weight) =
                (list.index(index), i64_at(preferred, &["weight"]).unwrap_or_default());
            if !(1..=100).contains(&weight) {
                report.invalid(&path.child("weight"), weight, "must be in the range 1-100");
            }
            pod_term(report, &path.child("podAffinityTerm"), &preferred["podAffinityTerm"]);
        }
    }
}

fn pod_term(report: &mut Report, path: &Path<'_>, term: &Value) {
    topology_key(report, path, term);
    for field in ["labelSelector", "namespaceSelector"] {
        selector::label_selector(report, &path.child(field), &term[field]);
    }
}

fn topology_key(report: &mut Report, path: &Path<'_>, term: &Value) {
    match text(term, "topologyKey") {
        "" => report.required(&path.child("topologyKey"), "can not be empty"),
        key => report.reasons(&path.child("topologyKey"), key, names::qualified_name(key)),
    }
}

/// Validates the node selector of a pod or a PersistentVolume.
pub(crate) fn node_selector(report: &mut Report, path: &Path<'_>, selector: &Value) {
    let (path, terms) = (path.child("nodeSelectorTerms"), items(selector, "nodeSelectorTerms"));
    if terms.is_empty() {
        report.required(&path, "must have at least one node selector term");
    }
    for (index, term) in terms.iter().enumerate() {
        node_term(report, &path.index(index), term);
    }
}

fn node_term(report: &mut Report, path: &Path<'_>, term: &Value) {
    for field in ["matchExpressions", "matchFields"] {
        for (index, requirement) in items(term, field).iter().enumerate() {
            let list = path.child(field);
            let path = list.index(index);
            let values = items(requirement, "values").len();
            match text(requirement, "operator") {
                "In" | "NotIn" if values == 0 => {
                    report.required(
                        &path.child("values"),
                        "must be specified when `operator` is 'In' or 'NotIn'",
                    );
                }
                "Exists" | "DoesNotExist" if values > 0 => {
                    let detail =
                        "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                    report.forbidden(&path.child("values"), detail);
                }
                "Gt" | "Lt" if values != 1 => {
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
        }
    }
}

pub(super) fn spread(report: &mut Report, list: &Path<'_>, spec: &Value) {
    for (index, constraint) in items(spec, "topologySpreadConstraints").iter().enumerate() {
        let path = list.index(index);
        let skew = i64_at(constraint, &["maxSkew"]).unwrap_or_default();
        if skew <= 0 {
            report.invalid(&path.child("maxSkew"), skew, "must be greater than zero");
        }
        topology_key(report, &path, constraint);
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            report.ratcheted().one_of(&path.child(field), &constraint[field], &["Honor", "Ignore"]);
        }
        let actions = ["DoNotSchedule", "ScheduleAnyway"];
        report.one_of(&path.child("whenUnsatisfiable"), &constraint["whenUnsatisfiable"], &actions);
        if constraint["whenUnsatisfiable"].is_null() {
            report.not_supported(&path.child("whenUnsatisfiable"), &Value::from(""), &actions);
        }
        selector::label_selector(
            report,
            &path.child("labelSelector"),
            &constraint["labelSelector"],
        );
    }
}
