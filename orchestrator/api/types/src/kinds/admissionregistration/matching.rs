//! Defaulting and validation shared by admission webhooks and policies: match rules, match conditions and `clientConfig`.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use crate::validation::selector::label_selector;
use crate::validation::{Path, Report, items, text};
use crate::{defaults, names};

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
/// Maximum number of `matchConditions`, as in Kubernetes.
const CONDITIONS_MAX: usize = 64;

/// Defaults the selectors, the `matchPolicy` and the given rule lists of a webhook or a `MatchResources`.
pub(crate) fn set_defaults(matching: &mut Map<String, Value>, lists: &[&str]) {
    defaults::absent(matching, "matchPolicy", "Equivalent");
    defaults::absent(matching, "namespaceSelector", Map::new());
    defaults::absent(matching, "objectSelector", Map::new());
    for list in lists {
        for rule in defaults::each(matching, list) {
            defaults::absent(rule, "scope", "*");
        }
    }
}

/// Validates the fields that [`set_defaults`] covers.
pub(crate) fn validate(report: &mut Report, path: &Path<'_>, matching: &Value, lists: &[&str]) {
    report.one_of(&path.child("matchPolicy"), &matching["matchPolicy"], &["Equivalent", "Exact"]);
    for field in ["namespaceSelector", "objectSelector"] {
        label_selector(report, &path.child(field), &matching[field]);
    }
    for list in lists {
        for (index, it) in items(matching, list).iter().enumerate() {
            rule(report, &path.child(list).index(index), it);
        }
    }
}

fn rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    for (field, all) in
        [("operations", "operations"), ("apiGroups", "API groups"), ("apiVersions", "API versions")]
    {
        let (path, values) = (path.child(field), items(rule, field));
        if values.is_empty() {
            report.required(&path, "");
        } else if values.len() > 1 && values.iter().any(|it| it == "*") {
            let detail = format!("if '*' is present, must not specify other {all}");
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
    resources(report, &path.child("resources"), items(rule, "resources"));
    report.one_of(&path.child("scope"), &rule["scope"], &["*", "Cluster", "Namespaced"]);
    report.unique(path, rule, "resourceNames", None);
    report.each(path, rule, "resourceNames", |report, path, name| {
        report.syntax(path, name, names::path_segment);
    });
}

/// Rejects resources that an earlier wildcard already covers.
fn resources(report: &mut Report, path: &Path<'_>, listed: &[Value]) {
    let all: Vec<&str> = listed.iter().filter_map(Value::as_str).collect();
    if all.is_empty() {
        report.required(path, "");
    }
    let mut before = BTreeSet::new();
    for (index, named) in all.iter().enumerate() {
        if named.is_empty() {
            report.required(&path.index(index), "");
        }
        if let Some((resource, part)) = named.split_once('/') {
            for star in [format!("{resource}/*"), format!("*/{part}")] {
                if before.contains(star.as_str()) {
                    let detail = format!("if '{star}' is present, must not specify {named}");
                    report.invalid(&path.index(index), *named, &detail);
                }
            }
        }
        before.insert(*named);
    }
    if all.len() > 1 && all.contains(&"*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        report.invalid(path, listed.to_vec(), detail);
    }
    // Kubernetes checks only the last entry, and existing manifests rely on that.
    if all.contains(&"*") && all.iter().rfind(|it| !it.contains('/')) != Some(&"*") {
        let detail = "if '*' is present, must not specify other resources without subresources";
        report.invalid(path, listed.to_vec(), detail);
    }
}

/// Validates the `matchConditions` under `path`. The API server compiles the expressions separately, in the CEL worker.
pub(crate) fn conditions(report: &mut Report, path: &Path<'_>, owner: &Value) {
    let (path, all) = (path.child("matchConditions"), items(owner, "matchConditions"));
    if all.len() > CONDITIONS_MAX {
        report.too_many(&path, all.len(), CONDITIONS_MAX);
    }
    let mut seen = BTreeSet::new();
    for (index, condition) in all.iter().enumerate() {
        let (path, name) = (path.index(index), text(condition, "name"));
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
        defaults::absent(service, "port", 443);
    }
}

/// Validates the `clientConfig` under `path`.
pub(crate) fn client_config(report: &mut Report, path: &Path<'_>, owner: &Value) {
    let (path, config) = (path.child("clientConfig"), &owner["clientConfig"]);
    match (config["url"].as_str(), &config["service"]) {
        (Some(text), Value::Null) => url(report, &path.child("url"), text),
        (None, reference @ Value::Object(_)) => service(report, &path.child("service"), reference),
        _ => report.required(&path, "exactly one of url or service is required"),
    }
}

fn url(report: &mut Report, path: &Path<'_>, url: &str) {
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
        (!rest.bytes().all(|it| it.is_ascii_graphic()), "url must be a valid URL"),
    ] {
        if is_wrong {
            report.invalid(path, url, detail);
        }
    }
}

fn service(report: &mut Report, path: &Path<'_>, service: &Value) {
    for field in ["name", "namespace"] {
        if text(service, field).is_empty() {
            report.required(&path.child(field), &format!("service {field} is required"));
        }
    }
    let port = service["port"].as_i64().unwrap_or(443);
    for reason in names::port_number(port) {
        report.invalid(&path.child("port"), port, &format!("port is not valid: {reason}"));
    }
    let (path, url_path) = (path.child("path"), text(service, "path"));
    if matches!(url_path, "" | "/") {
        return;
    }
    let Some(steps) = url_path.strip_prefix('/') else {
        return report.invalid(&path, url_path, "must start with a '/'");
    };
    for (index, step) in steps.strip_suffix('/').unwrap_or(steps).split('/').enumerate() {
        if step.is_empty() {
            report.invalid(&path, url_path, &format!("segment[{index}] may not be empty"));
            continue;
        }
        for reason in names::dns_subdomain(step) {
            report.invalid(&path, url_path, &format!("segment[{index}]: {reason}"));
        }
    }
}
