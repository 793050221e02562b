//! FlowSchema (API Priority and Fairness): assigns requests to a priority level and groups them into flows.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::builtin::{self, EXEMPT};
use crate::defaults::nonzero;
use crate::object::{self, bool_at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{self, AGE, Column, NAME, NONE, age_cell, name, number, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// The API resource `flowschemas.flowcontrol.apiserver.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("flowcontrol.apiserver.k8s.io", "flowschemas");

/// The condition that is true while the referenced priority level does not exist.
pub const DANGLING: &str = "Dangling";

const MERGE: &[MergeMarker] = &[("FlowSchemaStatus", "conditions", by("type"))];
const LAST_PRECEDENCE: i64 = 10_000;
const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "FlowSchema", FlowSchema)
    }
}

struct FlowSchema;

impl Rules for FlowSchema {
    fn set_defaults(&self, object: &mut Value) {
        nonzero(child_mut(ensure_map(object), "spec"), "matchingPrecedence", 1000);
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let precedence = spec["matchingPrecedence"].as_i64().unwrap_or_default();
        let detail = match precedence {
            ..=0 => Some("must be a positive value"),
            1 if object::name(object) != EXEMPT => {
                Some("only the schema named 'exempt' may have matchingPrecedence 1")
            }
            1..=LAST_PRECEDENCE => None,
            _ => Some("must not be greater than 10000"),
        };
        if let Some(detail) = detail {
            report.invalid(&path.child("matchingPrecedence"), precedence, detail);
        }
        if !spec["distinguisherMethod"].is_null() {
            let method = json!(text(&spec["distinguisherMethod"], "type"));
            let supported = ["ByNamespace", "ByUser"];
            report.one_of(&path.child("distinguisherMethod").child("type"), &method, &supported);
        }
        let level = path.child("priorityLevelConfiguration");
        let level_name = &spec["priorityLevelConfiguration"]["name"];
        report.name(&level.child("name"), level_name, names::dns_subdomain);
        for (index, rule) in items(spec, "rules").iter().enumerate() {
            validate_rule(report, &path.child("rules").index(index), rule);
        }
        if builtin::is_mandatory(object::name(object)) {
            builtin::check_fixed(report, object, &builtin::schemas());
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        builtin::check_conditions(report, object);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("PriorityLevel", "Priority level of the matching requests."),
            table::integer(
                "MatchingPrecedence",
                "The matching schema with the lowest value applies.",
            ),
            string("DistinguisherMethod", "Method that groups requests into flows."),
            AGE,
            string("MissingPL", "Whether the priority level is missing."),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let missing =
            table::condition(object, DANGLING).map_or("?", |is| if is { "True" } else { "False" });
        vec![
            name(object),
            table::text(object, &["spec", "priorityLevelConfiguration", "name"], ""),
            number(object, &["spec", "matchingPrecedence"]),
            table::text(object, &["spec", "distinguisherMethod", "type"], NONE),
            age_cell(object, now),
            Value::from(missing),
        ]
    }
}

fn validate_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    if items(rule, "subjects").is_empty() {
        report.required(&path.child("subjects"), "subjects must contain at least one value");
    }
    for (index, subject) in items(rule, "subjects").iter().enumerate() {
        validate_subject(report, &path.child("subjects").index(index), subject);
    }
    let resource_rules = items(rule, "resourceRules");
    let non_resource_rules = items(rule, "nonResourceRules");
    if resource_rules.is_empty() && non_resource_rules.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        report.required(path, detail);
    }
    for (index, resource_rule) in resource_rules.iter().enumerate() {
        validate_resource_rule(report, &path.child("resourceRules").index(index), resource_rule);
    }
    for (index, non_resource_rule) in non_resource_rules.iter().enumerate() {
        validate_non_resource_rule(
            report,
            &path.child("nonResourceRules").index(index),
            non_resource_rule,
        );
    }
}

/// Requires a subject to have the field that belongs to its kind, and no other.
fn validate_subject(report: &mut Report, path: &Path<'_>, subject: &Value) {
    let kinds = [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];
    let kind = text(subject, "kind");
    if kinds.iter().all(|(name, _)| *name != kind) {
        return report.not_supported(
            &path.child("kind"),
            &json!(kind),
            &kinds.map(|(name, _)| name),
        );
    }
    for (candidate, field) in kinds {
        let path = path.child(field);
        let details = &subject[field];
        match (candidate == kind, details.is_null()) {
            (false, true) => {}
            (false, false) => {
                let detail = format!("{field} is forbidden when subject kind is not '{candidate}'");
                report.forbidden(&path, &detail);
            }
            (true, true) => {
                report.required(
                    &path,
                    &format!("{field} is required when subject kind is '{candidate}'"),
                );
            }
            (true, false) if candidate == "ServiceAccount" => {
                if details["name"] != "*" {
                    report.name(&path.child("name"), &details["name"], names::dns_subdomain);
                }
                report.name(&path.child("namespace"), &details["namespace"], names::dns_label);
            }
            (true, false) => report.name(&path.child("name"), &details["name"], |_| Vec::new()),
        }
    }
}

fn validate_verbs(report: &mut Report, path: &Path<'_>, rule: &Value) {
    if validate_list(report, path, rule, "verbs").iter().any(|verb| !VERBS.contains(verb)) {
        report.not_supported(&path.child("verbs"), &rule["verbs"], &VERBS);
    }
}

fn validate_resource_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    validate_verbs(report, path, rule);
    validate_list(report, path, rule, "apiGroups");
    validate_list(report, path, rule, "resources");
    if bool_at(rule, &["clusterScope"]) && items(rule, "namespaces").is_empty() {
        return;
    }
    for (index, name) in validate_list(report, path, rule, "namespaces").into_iter().enumerate() {
        report.reasons(&path.child("namespaces").index(index), name, names::dns_label(name));
    }
}

fn validate_non_resource_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    validate_verbs(report, path, rule);
    for (index, url) in validate_list(report, path, rule, "nonResourceURLs").into_iter().enumerate()
    {
        let detail = if !url.starts_with('/') {
            "must start with slash"
        } else if url.contains(' ') {
            "must not contain white-space"
        } else if url.contains("//") {
            "must not contain double slash"
        } else if url.strip_suffix("/*").unwrap_or(url).contains('*') {
            "wildcard can only do suffix matching"
        } else {
            continue;
        };
        report.invalid(&path.child("nonResourceURLs").index(index), url, detail);
    }
}

/// Validates a list that must not be empty and may contain `*` only as its sole entry. Returns its entries, or an empty
/// list for `*`.
fn validate_list<'a>(
    report: &mut Report,
    path: &Path<'_>,
    rule: &'a Value,
    field: &str,
) -> Vec<&'a str> {
    let entries: Vec<&str> = items(rule, field).iter().filter_map(Value::as_str).collect();
    if entries.is_empty() {
        report.required(&path.child(field), &format!("{field} must contain at least one value"));
    }
    if !entries.contains(&"*") {
        return entries;
    }
    if entries.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {field}");
        report.invalid(&path.child(field), entries, &detail);
    }
    Vec::new()
}
