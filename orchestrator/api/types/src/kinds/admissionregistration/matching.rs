//! Defaulting and validation shared by admission webhooks and policies: match rules, match conditions and
//! `clientConfig`.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::validation::selector::validate_label_selector;
use crate::validation::{Path, Report, items, text};
use crate::{defaults, names};

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
/// Maximum number of `matchConditions`, as in Kubernetes.
const CONDITIONS_MAX: usize = 64;

/// Defaults the selectors, the `matchPolicy` and the given rule lists of a webhook or a `MatchResources`.
pub(crate) fn set_defaults(matching: &mut Map<String, Value>, lists: &[&str]) {
    defaults::set_default(matching, "matchPolicy", "Equivalent");
    defaults::set_default(matching, "namespaceSelector", Map::new());
    defaults::set_default(matching, "objectSelector", Map::new());
    for list in lists {
        for rule in defaults::list_items_mut(matching, list) {
            defaults::set_default(rule, "scope", "*");
        }
    }
}

/// Validates the fields that [`set_defaults`] covers.
pub(crate) fn validate(report: &mut Report, path: &Path<'_>, matching: &Value, lists: &[&str]) {
    report.one_of(&path.child("matchPolicy"), &matching["matchPolicy"], &["Equivalent", "Exact"]);
    for field in ["namespaceSelector", "objectSelector"] {
        validate_label_selector(report, &path.child(field), &matching[field]);
    }
    for list in lists {
        for (index, rule) in items(matching, list).iter().enumerate() {
            validate_rule(report, &path.child(list).index(index), rule);
        }
    }
}

/// Validates one rule: the operations, API groups, versions, resources and scope that it matches.
fn validate_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    for (field, description) in
        [("operations", "operations"), ("apiGroups", "API groups"), ("apiVersions", "API versions")]
    {
        let path = path.child(field);
        let values = items(rule, field);
        if values.is_empty() {
            report.required(&path, "");
        } else if values.len() > 1 && values.iter().any(|value| value == "*") {
            let detail = format!("if '*' is present, must not specify other {description}");
            report.invalid(&path, values.to_vec(), &detail);
        }
    }
    for (index, operation) in items(rule, "operations").iter().enumerate() {
        report.one_of(&path.child("operations").index(index), operation, &OPERATIONS);
    }
    for (index, version) in items(rule, "apiVersions").iter().enumerate() {
        if version == "" {
            report.required(&path.child("apiVersions").index(index), "");
        }
    }
    validate_resources(report, &path.child("resources"), items(rule, "resources"));
    report.one_of(&path.child("scope"), &rule["scope"], &["*", "Cluster", "Namespaced"]);
    report.unique(path, rule, "resourceNames", None);
    report.check_each(path, rule, "resourceNames", |report, path, name| {
        report.syntax(path, name, names::path_segment);
    });
}

/// Rejects resources that an earlier wildcard already covers.
fn validate_resources(report: &mut Report, path: &Path<'_>, listed: &[Value]) {
    let resources: Vec<&str> = listed.iter().filter_map(Value::as_str).collect();
    if resources.is_empty() {
        report.required(path, "");
    }
    let mut earlier = BTreeSet::new();
    for (index, entry) in resources.iter().enumerate() {
        if entry.is_empty() {
            report.required(&path.index(index), "");
        }
        if let Some((resource, subresource)) = entry.split_once('/') {
            for wildcard in [format!("{resource}/*"), format!("*/{subresource}")] {
                if earlier.contains(wildcard.as_str()) {
                    let detail = format!("if '{wildcard}' is present, must not specify {entry}");
                    report.invalid(&path.index(index), *entry, &detail);
                }
            }
        }
        earlier.insert(*entry);
    }
    if resources.len() > 1 && resources.contains(&"*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        report.invalid(path, listed.to_vec(), detail);
    }
    // Kubernetes checks only the last entry, and existing manifests rely on that.
    if resources.contains(&"*")
        && resources.iter().rfind(|resource| !resource.contains('/')) != Some(&"*")
    {
        let detail = "if '*' is present, must not specify other resources without subresources";
        report.invalid(path, listed.to_vec(), detail);
    }
}

/// Validates the `matchConditions` under `path`. The API server compiles the expressions separately, in the CEL worker.
pub(crate) fn validate_conditions(report: &mut Report, path: &Path<'_>, owner: &Value) {
    let path = path.child("matchConditions");
    let conditions = items(owner, "matchConditions");
    if conditions.len() > CONDITIONS_MAX {
        report.too_many(&path, conditions.len(), CONDITIONS_MAX);
    }
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        let name = text(condition, "name");
        if text(condition, "expression").trim().is_empty() {
            report.required(&path.child("expression"), "");
        }
        report.name(&path.child("name"), &condition["name"], names::qualified_name);
        if !name.is_empty() && !seen.insert(name) {
            report.duplicate(&path.child("name"), name);
        }
    }
}

/// Defaults the `clientConfig`, if there is one.
pub(crate) fn set_client_defaults(owner: &mut Map<String, Value>) {
    let service = owner.get_mut("clientConfig").and_then(|config| config.get_mut("service"));
    if let Some(service) = service.and_then(Value::as_object_mut) {
        defaults::set_default(service, "port", 443);
    }
}

/// Validates the `clientConfig` under `path`.
pub(crate) fn validate_client_config(report: &mut Report, path: &Path<'_>, owner: &Value) {
    let path = path.child("clientConfig");
    let config = &owner["clientConfig"];
    match (config["url"].as_str(), &config["service"]) {
        (Some(text), Value::Null) => validate_url(report, &path.child("url"), text),
        (None, reference @ Value::Object(_)) => {
            validate_service(report, &path.child("service"), reference);
        }
        _ => report.required(&path, "exactly one of url or service is required"),
    }
}

/// Requires an HTTPS URL with a host, and without user information, query or fragment.
fn validate_url(report: &mut Report, path: &Path<'_>, url: &str) {
    const FORM: &str = "; desired format: https://host[/path]";
    let Some(rest) = url.strip_prefix("https://") else {
        return report.invalid(path, url, &format!("'https' is the only allowed URL scheme{FORM}"));
    };
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    for (is_wrong, detail) in [
        (host.is_empty(), format!("host must be specified{FORM}").as_str()),
        (host.contains('@'), "user information is not permitted in the URL"),
        (rest.contains('#'), "fragments are not permitted in the URL"),
        (rest.contains('?'), "query parameters are not permitted in the URL"),
        (!rest.bytes().all(|byte| byte.is_ascii_graphic()), "url must be a valid URL"),
    ] {
        if is_wrong {
            report.invalid(path, url, detail);
        }
    }
}

/// Validates the Service reference of a `clientConfig`, including its port and URL path.
fn validate_service(report: &mut Report, path: &Path<'_>, service: &Value) {
    for field in ["name", "namespace"] {
        if text(service, field).is_empty() {
            report.required(&path.child(field), &format!("service {field} is required"));
        }
    }
    let port = service["port"].as_i64().unwrap_or(443);
    for reason in names::port_number(port) {
        report.invalid(&path.child("port"), port, &format!("port is not valid: {reason}"));
    }
    let path = path.child("path");
    let url_path = text(service, "path");
    if matches!(url_path, "" | "/") {
        return;
    }
    let Some(segments) = url_path.strip_prefix('/') else {
        return report.invalid(&path, url_path, "must start with a '/'");
    };
    for (index, segment) in segments.strip_suffix('/').unwrap_or(segments).split('/').enumerate() {
        if segment.is_empty() {
            report.invalid(&path, url_path, &format!("segment[{index}] may not be empty"));
            continue;
        }
        for reason in names::dns_subdomain(segment) {
            report.invalid(&path, url_path, &format!("segment[{index}]: {reason}"));
        }
    }
}
