//! AuditLog (`podium.dev/v1`, cluster-scoped): the API audit policy and backends.
//!
//! It is a singleton named `cluster`. The policy has the format of a Kubernetes `audit.k8s.io/v1` Policy file.
//!
//! Rule evaluation and audit events are in `podium_api::audit`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::Value;

use super::identity_provider::{check_ca_bundle, check_url};
use crate::defaults::set_default;
use crate::object::{at, child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, integer, name, string};
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// The API resource `auditlogs.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "auditlogs");

/// The name of the cluster's only AuditLog.
pub const CLUSTER: &str = "cluster";

const LEVELS: [&str; 4] = ["None", "Metadata", "Request", "RequestResponse"];
const STAGES: [&str; 4] = ["RequestReceived", "ResponseStarted", "ResponseComplete", "Panic"];
/// File backend settings: field, default and maximum. The default of 50 MiB holds about 70,000 events and fits the
/// smallest disk. The number of files is limited because reading the log keeps them all open.
const FILES: [(&str, i64, i64); 2] = [("maxSize", 10, 1024), ("maxBackups", 4, 30)];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "AuditLog", AuditLog)
    }
}

struct AuditLog;

impl Rules for AuditLog {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(Value::Object(file)) = child_mut(ensure_map(object), "spec").get_mut("file") {
            for (field, default, _) in FILES {
                set_default(file, field, default);
            }
        }
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        let reason = format!("the AuditLog is a singleton and must be named {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        check_policy(report, &path.child("policy"), &spec["policy"]);
        if sinks(spec).is_empty() {
            report.required(&path, "at least one of file, webhook and machineLog must be set");
        }
        let file = path.child("file");
        for (field, _, max) in FILES {
            if let Some(number) =
                spec["file"][field].as_i64().filter(|number| !(1..=max).contains(number))
            {
                report.invalid(&file.child(field), number, &format!("must be from 1 to {max}"));
            }
        }
        if let Some(webhook) = spec.get("webhook") {
            let path = path.child("webhook");
            check_client(report, &path.child("clientConfig"), &webhook["clientConfig"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        let rules = integer("Rules", "Number of policy rules.");
        vec![NAME, rules, string("Sinks", "Enabled audit backends."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let rules = list_at(object, &["spec", "policy", "rules"]).len();
        let sinks = sinks(at(object, &["spec"])).join(",");
        vec![name(object), rules.into(), sinks.into(), age_cell(object, now)]
    }
}

fn sinks(spec: &Value) -> Vec<&'static str> {
    let fields = ["file", "webhook", "machineLog"].into_iter();
    fields.filter(|sink| spec[*sink].is_object() || spec[*sink] == true).collect()
}

fn check_policy(report: &mut Report, path: &Path<'_>, policy: &Value) {
    report.one_of(&path.child("apiVersion"), &policy["apiVersion"], &["audit.k8s.io/v1"]);
    report.one_of(&path.child("kind"), &policy["kind"], &["Policy"]);
    check_stages(report, path, policy);
    let rules_path = path.child("rules");
    let rules = items(policy, "rules");
    if rules.is_empty() {
        report.required(&rules_path, "at least one rule is required; otherwise nothing is logged");
    }
    for (index, rule) in rules.iter().enumerate() {
        let path = rules_path.index(index);
        match &rule["level"] {
            Value::Null => report.required(&path.child("level"), ""),
            level => report.one_of(&path.child("level"), level, &LEVELS),
        }
        check_stages(report, &path, rule);
        check_paths(report, &path.child("nonResourceURLs"), rule);
        check_resources(report, &path.child("resources"), items(rule, "resources"));
    }
}

fn check_stages(report: &mut Report, path: &Path<'_>, owner: &Value) {
    let path = path.child("omitStages");
    for (index, stage) in items(owner, "omitStages").iter().enumerate() {
        report.one_of(&path.index(index), stage, &STAGES);
    }
}

fn check_paths(report: &mut Report, path: &Path<'_>, rule: &Value) {
    let urls = items(rule, "nonResourceURLs");
    let has = |field| !items(rule, field).is_empty();
    if !urls.is_empty() && (has("resources") || has("namespaces")) {
        report.forbidden(path, "rules cannot apply to both resources and non-resource URLs");
    }
    for (index, url) in urls.iter().enumerate() {
        let url = url.as_str().unwrap_or_default();
        let prefix = url.strip_suffix('*').unwrap_or(url);
        if url != "*" && (!prefix.starts_with('/') || prefix.contains('*')) {
            let detail = "must begin with a slash, and may have a * only at its end";
            report.invalid(&path.index(index), url, detail);
        }
    }
}

fn check_resources(report: &mut Report, path: &Path<'_>, groups: &[Value]) {
    for (index, resources) in groups.iter().enumerate() {
        let path = path.index(index);
        let group = text(resources, "group");
        if !matches!(group, "" | "*") {
            report.reasons(&path.child("group"), group, names::dns_subdomain(group));
        }
        if items(resources, "resources").is_empty() && !items(resources, "resourceNames").is_empty()
        {
            report.required(&path.child("resources"), "must be set when resourceNames is set");
        }
    }
}

/// Validates the `clientConfig` of the audit webhook.
fn check_client(report: &mut Report, path: &Path<'_>, config: &Value) {
    report.exactly_one(path, config, &["url", "service"]);
    if let Some(url) = config["url"].as_str() {
        check_url(report, &path.child("url"), url);
    }
    if let Some(service) = config.get("service") {
        let path = path.child("service");
        report.name(&path.child("namespace"), &service["namespace"], names::dns_label);
        report.name(&path.child("name"), &service["name"], names::dns_label);
        if let Some(port) = service["port"].as_i64() {
            for reason in names::port_number(port) {
                report.invalid(&path.child("port"), port, &reason);
            }
        }
        let url_path = text(service, "path");
        if !url_path.is_empty() && !url_path.starts_with('/') {
            report.invalid(&path.child("path"), url_path, "must begin with a slash");
        }
    }
    // Decoding has rejected invalid base64.
    let bundle = STANDARD.decode(text(config, "caBundle")).unwrap_or_default();
    if !bundle.is_empty() {
        check_ca_bundle(report, &path.child("caBundle"), &String::from_utf8_lossy(&bundle));
    }
}

#[cfg(test)]
mod tests;
