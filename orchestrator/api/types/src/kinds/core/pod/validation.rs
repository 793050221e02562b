//! Validation of pods and pod templates.

pub(super) mod annotations;
mod container;
mod environment;
pub(super) mod ephemeral;
mod pod_resources;
mod probe;
mod pvcs;
pub(super) mod resize;
mod resource_claims;
mod restart;
mod scheduling;
mod security;
pub(super) mod status;
mod update;
mod volume;
mod windows;

use serde_json::Value;

use super::restart_delay;
use crate::names;
use crate::object::{at, i64_at};
use crate::validation::{Path, Report, ip, items, metadata, text};

pub(super) use scheduling::{PREFERRED, REQUIRED};
pub(crate) use scheduling::{validate_node_selector, validate_tolerations};
pub(super) use update::validate_update;
pub(crate) use volume::validate_host_path;

const DEADLINE_SECONDS: i64 = i32::MAX as i64;

const DNS_POLICIES: [&str; 4] = ["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"];

pub(super) fn validate_pod(report: &mut Report, object: &Value) {
    let root = Path::Root;
    validate_spec(report, &root.child("spec"), at(object, &["spec"]));
    restart_delay::validate(report, &root, object);
    annotations::validate(report.ratcheted(), &root.child("metadata"), object);
    // A template may leave these for an admission webhook to complete.
    check_each_container(
        report,
        &root.child("spec"),
        &object["spec"],
        |report, path, container| {
            let image = text(container, "image");
            if image.trim() != image {
                report.invalid(
                    &path.child("image"),
                    image,
                    "must not have leading or trailing whitespace",
                );
            }
        },
    );
    volume::validate_pod_volumes(report, object);
}

/// Applies the rules that hold only when a pod is created.
pub(super) fn validate_create(report: &mut Report, object: &Value) {
    let path = Path::Root.child("spec");
    let spec = &object["spec"];
    ephemeral::forbid_any(report, &path, spec);
    annotations::validate_profiles_match(report.ratcheted(), &path, object);
    if !text(spec, "nodeName").is_empty() && !items(spec, "schedulingGates").is_empty() {
        report.ratcheted().forbidden(
            &path.child("nodeName"),
            "cannot be set until all schedulingGates have been cleared",
        );
    }
}

/// Checks the init, regular and ephemeral containers of the pod spec at `path`.
pub(super) fn check_each_container<'v>(
    report: &mut Report,
    path: &Path<'_>,
    spec: &'v Value,
    mut check: impl FnMut(&mut Report, &Path<'_>, &'v Value),
) {
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        report.check_each(path, spec, list, &mut check);
    }
}

/// Validates a pod template.
pub(crate) fn validate_template(report: &mut Report, path: &Path<'_>, template: &Value) {
    validate_spec(report, &path.child("spec"), &template["spec"]);
    ephemeral::forbid_any(report, &path.child("spec"), &template["spec"]);
    restart_delay::validate(report, path, template);
    annotations::validate(report.ratcheted(), path, template);
    annotations::validate_profiles_match(report.ratcheted(), &path.child("spec"), template);
}

/// Validates the spec of a pod or a template.
fn validate_spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let volumes = volume::validate_volumes(report, &path.child("volumes"), spec);
    container::validate_containers(report, path, spec, &volumes);
    pvcs::validate_devices(report, path, spec);
    pod_resources::validate(report, path, spec);
    report.one_of(
        &path.child("restartPolicy"),
        &spec["restartPolicy"],
        &["Always", "OnFailure", "Never"],
    );
    report.one_of(&path.child("dnsPolicy"), &spec["dnsPolicy"], &DNS_POLICIES);
    metadata::validate_labels(report, &path.child("nodeSelector"), &spec["nodeSelector"]);
    validate_names(report, path, spec);
    validate_deadline(report, path, spec);
    validate_tolerations(report, &path.child("tolerations"), spec);
    scheduling::validate_affinity(report, &path.child("affinity"), &spec["affinity"]);
    scheduling::validate_topology_spread(report, &path.child("topologySpreadConstraints"), spec);
    scheduling::validate_gates(report.ratcheted(), path, spec);
    report.check_each(path, spec, "hostAliases", |report, path, alias| {
        ip::parse(report, &path.child("ip"), text(alias, "ip"));
        report.check_each(path, alias, "hostnames", |report, path, name| {
            report.syntax(path, name, names::dns_subdomain);
        });
    });
    if !spec["preemptionPolicy"].is_null() {
        report.ratcheted().required_one_of(
            &path.child("preemptionPolicy"),
            &spec["preemptionPolicy"],
            &["PreemptLowerPriority", "Never"],
        );
    }
    container::validate_quantities(
        report.ratcheted(),
        &path.child("overhead").child("limits"),
        &spec["overhead"],
    );
    resource_claims::validate(report, path, spec);
    windows::validate(report.ratcheted(), path, spec);
    validate_dns(report, path, spec);
    validate_hostname_override(report, path, spec);
    validate_namespaces(report, path, spec);
    security::validate_pod(report, &path.child("securityContext"), spec);
    for field in ["schedulingGroup", "evictionResponders"] {
        report.reject_unimplemented_if_set(path, spec, field);
    }
}

fn validate_names(report: &mut Report, path: &Path<'_>, spec: &Value) {
    for field in ["serviceAccountName", "nodeName", "priorityClassName", "runtimeClassName"] {
        let name = text(spec, field);
        if !name.is_empty() {
            report.reasons(&path.child(field), name, names::dns_subdomain(name));
        }
    }
    for field in ["hostname", "subdomain"] {
        let name = text(spec, field);
        if !name.is_empty() {
            report.reasons(&path.child(field), name, names::dns_label(name));
        }
    }
    if spec["runtimeClassName"] == "" {
        report.ratcheted().reasons(&path.child("runtimeClassName"), "", names::dns_subdomain(""));
    }
}

fn validate_deadline(report: &mut Report, path: &Path<'_>, spec: &Value) {
    if let Some(seconds) = i64_at(spec, &["activeDeadlineSeconds"])
        && !(1..=DEADLINE_SECONDS).contains(&seconds)
    {
        let detail = format!("must be between 1 and {DEADLINE_SECONDS}, inclusive");
        report.invalid(&path.child("activeDeadlineSeconds"), seconds, &detail);
    }
}

/// Validates `dnsConfig`, which is required if `dnsPolicy` is None.
fn validate_dns(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let path = path.child("dnsConfig");
    let config = &spec["dnsConfig"];
    let servers = items(config, "nameservers");
    if text(spec, "dnsPolicy") == "None" && config.is_null() {
        return report.required(&path, "must provide `dnsConfig` when `dnsPolicy` is None");
    }
    if text(spec, "dnsPolicy") == "None" && servers.is_empty() {
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        report.required(&path.child("nameservers"), detail);
    }
    if servers.len() > 3 {
        let path = path.child("nameservers");
        report.invalid(&path, servers.to_vec(), "must not have more than 3 nameservers");
    }
    for (index, server) in servers.iter().filter_map(Value::as_str).enumerate() {
        ip::parse(report, &path.child("nameservers").index(index), server);
    }
    let searches = items(config, "searches");
    if searches.len() > 32 {
        report.invalid(
            &path.child("searches"),
            searches.to_vec(),
            "must not have more than 32 search paths",
        );
    }
    validate_search_paths(report, &path.child("searches"), searches);
    for (index, option) in items(config, "options").iter().enumerate() {
        if text(option, "name").is_empty() {
            report.required(&path.child("options").index(index), "must not be empty");
        }
    }
}

/// Validates DNS search paths. Each must be the root (`.`) or a domain, in which underscores are allowed.
fn validate_search_paths(report: &mut Report, path: &Path<'_>, searches: &[Value]) {
    let paths: Vec<&str> = searches.iter().filter_map(Value::as_str).collect();
    if paths.join(" ").len() > 2048 {
        let detail =
            "must not have more than 2048 characters (including spaces) in the search list";
        report.invalid(path, searches.to_vec(), detail);
    }
    for (index, search) in paths.into_iter().enumerate().filter(|(_, search)| *search != ".") {
        let domain = search.strip_suffix('.').unwrap_or(search).replace('_', "a");
        report.reasons(&path.index(index), search, names::dns_subdomain(&domain));
    }
}

/// Validates hostnameOverride, which becomes the entire kernel hostname (KEP-4762).
fn validate_hostname_override(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let Some(name) = spec["hostnameOverride"].as_str() else { return };
    let path = path.child("hostnameOverride");
    for field in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec[field] == true {
            report.forbidden(&path, &format!("may not be specified when {field} is true"));
        }
    }
    if name.len() > 64 {
        report.too_long(&path, "may not be more than 64 bytes");
    }
    report.reasons(&path, name, names::dns_subdomain(name));
}

/// Validates the settings for Linux namespaces, each of which is either the pod's or the host's. A pod with its own
/// user namespace would have no privileges in a host namespace.
fn validate_namespaces(report: &mut Report, path: &Path<'_>, spec: &Value) {
    if spec["shareProcessNamespace"] == true && spec["hostPID"] == true {
        let detail = "may not be set together with `hostPID`";
        report.invalid(&path.child("shareProcessNamespace"), true, detail);
    }
    check_each_container(report.ratcheted(), path, spec, |report, path, container| {
        if spec["hostUsers"] == false && !items(container, "volumeDevices").is_empty() {
            report.forbidden(&path.child("volumeDevices"), "when `hostUsers` is false");
        }
    });
    for field in ["hostNetwork", "hostPID", "hostIPC"] {
        if spec["hostUsers"] == false && spec[field] == true {
            report.forbidden(&path.child(field), "when `hostUsers` is false");
        }
    }
}
