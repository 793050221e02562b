//! FlowSchema (API Priority and Fairness): assigns requests to a priority level and groups them into flows.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::builtin::{self, EXEMPT};
use crate::defaults::nonzero;
use crate::object::{self, bool_at, child_mut, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{self, AGE, Column, NAME, NONE, name, number, since_creation, string};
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
        counts_generations: true,
        merge_marks: MERGE,
        ..ResourceDefinition::new(RESOURCE, "FlowSchema", FlowSchema)
    }
}

struct FlowSchema;

impl Rules for FlowSchema {
    fn set_defaults(&self, object: &mut Value) {
        nonzero(child_mut(map_of(object), "spec"), "matchingPrecedence", 1000);
    }

    fn prepare_create(&self, object: &mut Value) {
        map_of(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), &object["spec"]);
        let precedence = spec["matchingPrecedence"].as_i64().unwrap_or_default();
        let why = match precedence {
            ..=0 => Some("must be a positive value"),
            1 if object::name(object) != EXEMPT => {
                Some("only the schema named 'exempt' may have matchingPrecedence 1")
            }
            1..=LAST_PRECEDENCE => None,
            _ => Some("must not be greater than 10000"),
        };
        if let Some(why) = why {
            report.invalid(&path.child("matchingPrecedence"), precedence, why);
        }
        if !spec["distinguisherMethod"].is_null() {
            let method = json!(text(&spec["distinguisherMethod"], "type"));
            let known = ["ByNamespace", "ByUser"];
            report.one_of(&path.child("distinguisherMethod").child("type"), &method, &known);
        }
        let level = path.child("priorityLevelConfiguration");
        let named = &spec["priorityLevelConfiguration"]["name"];
        report.name(&level.child("name"), named, names::dns_subdomain);
        for (index, it) in items(spec, "rules").iter().enumerate() {
            rule(report, &path.child("rules").index(index), it);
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
            since_creation(object, now),
            Value::from(missing),
        ]
    }
}

fn rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    if items(rule, "subjects").is_empty() {
        report.required(&path.child("subjects"), "subjects must contain at least one value");
    }
    for (index, it) in items(rule, "subjects").iter().enumerate() {
        subject(report, &path.child("subjects").index(index), it);
    }
    let (on_objects, on_paths) = (items(rule, "resourceRules"), items(rule, "nonResourceRules"));
    if on_objects.is_empty() && on_paths.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        report.required(path, detail);
    }
    for (index, it) in on_objects.iter().enumerate() {
        resource_rule(report, &path.child("resourceRules").index(index), it);
    }
    for (index, it) in on_paths.iter().enumerate() {
        path_rule(report, &path.child("nonResourceRules").index(index), it);
    }
}

fn subject(report: &mut Report, path: &Path<'_>, subject: &Value) {
    let kinds = [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];
    let kind = text(subject, "kind");
    if kinds.iter().all(|(known, _)| *known != kind) {
        return report.not_supported(&path.child("kind"), &json!(kind), &kinds.map(|it| it.0));
    }
    for (of, field) in kinds {
        let (path, who) = (path.child(field), &subject[field]);
        match (of == kind, who.is_null()) {
            (false, true) => {}
            (false, false) => {
                let detail = format!("{field} is forbidden when subject kind is not '{of}'");
                report.forbidden(&path, &detail);
            }
            (true, true) => {
                report.required(&path, &format!("{field} is required when subject kind is '{of}'"));
            }
            (true, false) if of == "ServiceAccount" => {
                if who["name"] != "*" {
                    report.name(&path.child("name"), &who["name"], names::dns_subdomain);
                }
                report.name(&path.child("namespace"), &who["namespace"], names::dns_label);
            }
            (true, false) => report.name(&path.child("name"), &who["name"], |_| Vec::new()),
        }
    }
}

fn verbs(report: &mut Report, path: &Path<'_>, rule: &Value) {
    if named(report, path, rule, "verbs").iter().any(|verb| !VERBS.contains(verb)) {
        report.not_supported(&path.child("verbs"), &rule["verbs"], &VERBS);
    }
}

fn resource_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    verbs(report, path, rule);
    named(report, path, rule, "apiGroups");
    named(report, path, rule, "resources");
    if bool_at(rule, &["clusterScope"]) && items(rule, "namespaces").is_empty() {
        return;
    }
    for (index, name) in named(report, path, rule, "namespaces").into_iter().enumerate() {
        report.reasons(&path.child("namespaces").index(index), name, names::dns_label(name));
    }
}

fn path_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    verbs(report, path, rule);
    for (index, url) in named(report, path, rule, "nonResourceURLs").into_iter().enumerate() {
        let why = if !url.starts_with('/') {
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
        report.invalid(&path.child("nonResourceURLs").index(index), url, why);
    }
}

/// Validates a list that must not be empty and may contain `*` only as its sole entry. Returns its entries, or an empty list for `*`.
fn named<'a>(report: &mut Report, path: &Path<'_>, rule: &'a Value, field: &str) -> Vec<&'a str> {
    let all: Vec<&str> = items(rule, field).iter().filter_map(Value::as_str).collect();
    if all.is_empty() {
        report.required(&path.child(field), &format!("{field} must contain at least one value"));
    }
    if !all.contains(&"*") {
        return all;
    }
    if all.len() > 1 {
        let detail = format!("if '*' is present, must not specify other {field}");
        report.invalid(&path.child(field), all, &detail);
    }
    Vec::new()
}
