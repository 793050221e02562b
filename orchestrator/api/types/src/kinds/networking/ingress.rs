//! Ingress validation and table columns.

use std::net::IpAddr;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object::{self, ensure_map, list_at, str_at};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, ip, items, text};
use crate::{GroupResource, names};

/// The API resource `ingresses.networking.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("networking.k8s.io", "ingresses");

/// The legacy annotation form of ingressClassName.
pub const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// The UID and GID of the process that serves Ingresses and Gateways on each node.
pub const GATEWAY_USER_ID: u32 = 65_480;

/// Maximum hosts shown in a table cell.
const HOSTS_SHOWN: usize = 3;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "Ingress", Ingress).short(&["ing"])
    }
}

/// The class of an Ingress, from the field or the legacy annotation.
#[must_use]
pub fn class_of(ingress: &Value) -> Option<&str> {
    let named = str_at(ingress, &["spec", "ingressClassName"]);
    named.or_else(|| object::annotation(ingress, CLASS_ANNOTATION))
}

struct Ingress;

impl Rules for Ingress {
    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"loadBalancer": {}}));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let spec = &object["spec"];
        let path = root.child("spec");
        if let Some(class) = spec["ingressClassName"].as_str() {
            report.reasons(&path.child("ingressClassName"), class, names::dns_subdomain(class));
            let other = object::annotation(object, CLASS_ANNOTATION)
                .filter(|annotated| *annotated != class);
            if let (Some(other), None) = (other, old) {
                let detail = "must match `ingressClassName` when both are specified";
                report.invalid(&root.child("annotations").child(CLASS_ANNOTATION), other, detail);
            }
        }
        if old.is_none() && spec["ingressClassName"].is_null() && class_of(object).is_some() {
            report.warn(&root, &format!("annotation {CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' instead"));
        }
        if spec["defaultBackend"].is_object() {
            validate_backend(report, &path.child("defaultBackend"), &spec["defaultBackend"]);
        } else if items(spec, "rules").is_empty() {
            let detail = "either `defaultBackend` or `rules` must be specified";
            report.invalid(&path, spec.clone(), detail);
        }
        for (index, item) in items(spec, "rules").iter().enumerate() {
            validate_rule(report, &path.child("rules").index(index), item);
        }
        for (index, item) in items(spec, "tls").iter().enumerate() {
            validate_tls(report, &path.child("tls").index(index), item);
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let root = Path::Root;
        let list = root.child("status.loadBalancer.ingress");
        for (index, entry) in load_balancer_ingresses(object).iter().enumerate() {
            let path = list.index(index);
            if let Some(address) = entry["ip"].as_str().filter(|address| !address.is_empty()) {
                ip::parse(report, &path.child("ip"), address);
                ip::warn_if_not_canonical(report, &path, address);
            }
            if let Some(name) = entry["hostname"].as_str().filter(|name| !name.is_empty()) {
                validate_host(report, &path.child("hostname"), name);
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Class", "IngressClass of the Ingress."),
            string("Hosts", "Hosts in the rules."),
            string("Address", "Addresses at which the Ingress is served."),
            string("Ports", "Ports on which the Ingress is served."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let hosts = items(&object["spec"], "rules").iter().map(|rule| text(rule, "host"));
        let hosts: Vec<&str> = hosts.filter(|host| !host.is_empty()).collect();
        let hosts = match hosts.len() {
            0 => "*".to_owned(),
            1..=HOSTS_SHOWN => hosts.join(","),
            count => {
                format!("{} + {} more...", hosts[..HOSTS_SHOWN].join(","), count - HOSTS_SHOWN)
            }
        };
        let addresses = load_balancer_ingresses(object).iter();
        let addresses =
            addresses.filter_map(|entry| entry["ip"].as_str().or(entry["hostname"].as_str()));
        let addresses = addresses.collect::<Vec<_>>().join(",");
        let ports = if items(&object["spec"], "tls").is_empty() { "80" } else { "80, 443" };
        let class = table::text(object, &["spec", "ingressClassName"], "<none>");
        let age = age_cell(object, now);
        vec![name(object), class, hosts.into(), addresses.into(), ports.into(), age]
    }
}

fn load_balancer_ingresses(ingress: &Value) -> &[Value] {
    list_at(ingress, &["status", "loadBalancer", "ingress"])
}

fn validate_host(report: &mut Report, path: &Path<'_>, name: &str) {
    if name.parse::<IpAddr>().is_ok() {
        report.invalid(path, name, "must be a DNS name, not an IP address");
    } else {
        report.reasons(path, name, wildcard_subdomain(name));
    }
}

fn wildcard_subdomain(name: &str) -> Vec<String> {
    names::dns_subdomain(name.strip_prefix("*.").unwrap_or(name))
}

fn validate_tls(report: &mut Report, path: &Path<'_>, tls: &Value) {
    for (index, name) in items(tls, "hosts").iter().enumerate() {
        report.syntax(&path.child("hosts").index(index), name, wildcard_subdomain);
    }
    let secret = text(tls, "secretName");
    if !secret.is_empty() {
        report.reasons(&path.child("secretName"), secret, names::dns_subdomain(secret));
    }
}

fn validate_rule(report: &mut Report, path: &Path<'_>, rule: &Value) {
    if !text(rule, "host").is_empty() {
        validate_host(report, &path.child("host"), text(rule, "host"));
    }
    let list = path.child("http.paths");
    let paths = items(&rule["http"], "paths");
    if rule["http"].is_object() && paths.is_empty() {
        report.required(&list, "");
    }
    for (index, item) in paths.iter().enumerate() {
        let path = list.index(index);
        validate_http_path(report, &path, item);
        if item["pathType"].is_string() {
            validate_backend(report, &path.child("backend"), &item["backend"]);
        }
    }
}

/// Validates the `pathType` and `path` of an HTTP rule.
fn validate_http_path(report: &mut Report, path: &Path<'_>, item: &Value) {
    let Some(path_type) = item["pathType"].as_str() else {
        return report.required(&path.child("pathType"), "pathType must be specified");
    };
    let path_types = ["Exact", "ImplementationSpecific", "Prefix"];
    report.one_of(&path.child("pathType"), &item["pathType"], &path_types);
    let field = path.child("path");
    let value = text(item, "path");
    let is_implementation_specific = path_type == "ImplementationSpecific";
    if !(value.starts_with('/') || is_implementation_specific && value.is_empty()) {
        report.invalid(&field, value, "must be an absolute path");
    }
    if is_implementation_specific {
        return;
    }
    for part in ["//", "/./", "/../", "%2f", "%2F"].iter().filter(|part| value.contains(**part)) {
        report.invalid(&field, value, &format!("must not contain '{part}'"));
    }
    for end in ["/..", "/."].iter().filter(|end| value.ends_with(**end)) {
        report.invalid(&field, value, &format!("cannot end with '{end}'"));
    }
}

fn validate_backend(report: &mut Report, path: &Path<'_>, backend: &Value) {
    let service = &backend["service"];
    let resource = &backend["resource"];
    match (service.is_object(), resource.is_object()) {
        (true, true) => report.invalid(path, "", "cannot set both resource and service backends"),
        (false, false) => report.invalid(path, "", "resource or service backend is required"),
        (false, true) => validate_reference(report, &path.child("resource"), resource),
        (true, false) => validate_service_backend(report, path, service),
    }
}

fn validate_service_backend(report: &mut Report, path: &Path<'_>, service: &Value) {
    match text(service, "name") {
        "" => report.required(&path.child("service.name"), ""),
        name => report.reasons(&path.child("service.name"), name, names::dns_label(name)),
    }
    let port = &service["port"];
    match (text(port, "name"), port["number"].as_i64().unwrap_or_default()) {
        ("", 0) => report.required(path, "port name or number is required"),
        ("", number) => {
            for detail in names::port_number(number) {
                report.invalid(&path.child("service.port.number"), number, &detail);
            }
        }
        (name, 0) => report.reasons(&path.child("service.port.name"), name, names::port_name(name)),
        _ => report.invalid(path, "", "cannot set both port name & port number"),
    }
}

/// Validates a typed object reference (`apiGroup`, `kind` and `name`).
pub(super) fn validate_reference(report: &mut Report, path: &Path<'_>, reference: &Value) {
    if let Some(group) = reference["apiGroup"].as_str() {
        report.reasons(&path.child("apiGroup"), group, names::dns_subdomain(group));
    }
    for field in ["kind", "name"] {
        match text(reference, field) {
            "" => report.required(&path.child(field), ""),
            value => report.reasons(&path.child(field), value, names::path_segment(value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validation;

    fn ingress(host: &str, path: Value) -> Value {
        let rules = json!([{"host": host, "http": {"paths": [path]}}]);
        json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {"rules": rules}})
    }

    fn path(kind: &str, path: &str, port: Value) -> Value {
        json!({"pathType": kind, "path": path, "backend": {"service": {"name": "web", "port": port}}})
    }

    #[test]
    fn ingress_validation_names_the_invalid_field() {
        let invalid_fields = |object: Value| -> Vec<String> {
            let causes = validation::create(&definition(), &object);
            causes.into_iter().map(|cause| cause.field).collect()
        };
        let (port, first) = (json!({"number": 80}), "spec.rules[0].http.paths[0]");
        assert!(
            invalid_fields(ingress("*.example.org", path("Prefix", "/a", port.clone()))).is_empty()
        );
        for (host, path, field) in [
            ("10.0.0.1", path("Prefix", "/", port.clone()), "spec.rules[0].host".to_owned()),
            ("a.*.org", path("Prefix", "/", port.clone()), "spec.rules[0].host".to_owned()),
            ("", path("Exact", "/a/../b", port.clone()), format!("{first}.path")),
            ("", path("Exact", "a", port.clone()), format!("{first}.path")),
            ("", path("Glob", "/", port.clone()), format!("{first}.pathType")),
            ("", path("Exact", "/", json!({})), format!("{first}.backend")),
        ] {
            assert_eq!(invalid_fields(ingress(host, path)), [field]);
        }
    }
}
