//! Validation of pods and pod templates.

mod container;
mod environment;
pub(super) mod ephemeral;
mod pod_resources;
mod probe;
mod pvcs;
pub(super) mod resize;
mod restart;
mod scheduling;
mod update;
mod volume;

use std::net::IpAddr;

use serde_json::Value;

use super::restart_delay;
use crate::names;
use crate::object::{at, i64_at};
use crate::validation::{Path, Report, items, metadata, text};

pub(crate) use scheduling::{node_selector, tolerations};
pub(super) use update::update;
pub(crate) use volume::host_path;

const DEADLINE_SECONDS: i64 = i32::MAX as i64;
const PROFILE_TYPES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];
const DNS_POLICIES: [&str; 4] = ["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"];

pub(super) fn pod(report: &mut Report, object: &Value) {
    let root = Path::Root;
    spec(report, &root.child("spec"), at(object, &["spec"]));
    restart_delay::validate(report, &root, object);
}

/// Validates a pod template.
pub(crate) fn template(report: &mut Report, path: &Path<'_>, template: &Value) {
    spec(report, &path.child("spec"), &template["spec"]);
    ephemeral::none(report, &path.child("spec"), &template["spec"]);
    restart_delay::validate(report, path, template);
}

/// Validates the spec of a pod or a template.
fn spec(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let volumes = volume::volumes(report, &path.child("volumes"), spec);
    container::containers(report, path, spec, &volumes);
    pvcs::devices(report, path, spec);
    pod_resources::validate(report, path, spec);
    report.one_of(
        &path.child("restartPolicy"),
        &spec["restartPolicy"],
        &["Always", "OnFailure", "Never"],
    );
    report.one_of(&path.child("dnsPolicy"), &spec["dnsPolicy"], &DNS_POLICIES);
    metadata::labels(report, &path.child("nodeSelector"), &spec["nodeSelector"]);
    names_of(report, path, spec);
    times(report, path, spec);
    tolerations(report, &path.child("tolerations"), spec);
    scheduling::affinity(report, &path.child("affinity"), &spec["affinity"]);
    scheduling::spread(report, &path.child("topologySpreadConstraints"), spec);
    for (index, alias) in items(spec, "hostAliases").iter().enumerate() {
        let list = path.child("hostAliases");
        let path = list.index(index);
        if text(alias, "ip").parse::<IpAddr>().is_err() {
            report.invalid(&path.child("ip"), text(alias, "ip"), "must be a valid IP address");
        }
        for hostname in items(alias, "hostnames").iter().filter_map(Value::as_str) {
            report.reasons(&path.child("hostnames"), hostname, names::dns_subdomain(hostname));
        }
    }
    for (index, secret) in items(spec, "imagePullSecrets").iter().enumerate() {
        if text(secret, "name").is_empty() {
            report.required(&path.child("imagePullSecrets").index(index).child("name"), "");
        }
    }
    dns(report, path, spec);
    hostname_override(report, path, spec);
    namespaces(report, path, spec);
    security(report, &path.child("securityContext"), &spec["securityContext"]);
    not_yet(report, path, spec);
}

fn names_of(report: &mut Report, path: &Path<'_>, spec: &Value) {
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
    let scheduler = text(spec, "schedulerName");
    if !scheduler.is_empty() {
        report.reasons(&path.child("schedulerName"), scheduler, names::dns_subdomain(scheduler));
    }
}

fn times(report: &mut Report, path: &Path<'_>, spec: &Value) {
    if let Some(seconds) = i64_at(spec, &["activeDeadlineSeconds"])
        && !(1..=DEADLINE_SECONDS).contains(&seconds)
    {
        let detail = format!("must be between 1 and {DEADLINE_SECONDS}, inclusive");
        report.invalid(&path.child("activeDeadlineSeconds"), seconds, &detail);
    }
}

fn dns(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let path = path.child("dnsConfig");
    let config = &spec["dnsConfig"];
    let servers = items(config, "nameservers");
    if text(spec, "dnsPolicy") == "None" && servers.is_empty() {
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        report.required(&path.child("nameservers"), detail);
    }
    if servers.len() > 3 {
        let path = path.child("nameservers");
        report.invalid(&path, servers.to_vec(), "must not have more than 3 nameservers");
    }
    for (index, server) in servers.iter().filter_map(Value::as_str).enumerate() {
        if server.parse::<IpAddr>().is_err() {
            report.invalid(
                &path.child("nameservers").index(index),
                server,
                "must be valid IP address",
            );
        }
    }
    let searches = items(config, "searches");
    if searches.len() > 32 {
        report.invalid(
            &path.child("searches"),
            searches.to_vec(),
            "must not have more than 32 search paths",
        );
    }
    search_paths(report, &path.child("searches"), searches);
    for (index, option) in items(config, "options").iter().enumerate() {
        if text(option, "name").is_empty() {
            report.required(&path.child("options").index(index), "must not be empty");
        }
    }
}

/// A DNS search path must be the root or a domain. Underscores are allowed.
fn search_paths(report: &mut Report, path: &Path<'_>, searches: &[Value]) {
    let paths: Vec<&str> = searches.iter().filter_map(Value::as_str).collect();
    if paths.join(" ").len() > 2048 {
        let detail =
            "must not have more than 2048 characters (including spaces) in the search list";
        report.invalid(path, searches.to_vec(), detail);
    }
    for (index, search) in paths.into_iter().enumerate().filter(|(_, it)| *it != ".") {
        let domain = search.strip_suffix('.').unwrap_or(search).replace('_', "a");
        report.reasons(&path.index(index), search, names::dns_subdomain(&domain));
    }
}

/// Validates hostnameOverride, which becomes the entire kernel hostname (KEP-4762).
fn hostname_override(report: &mut Report, path: &Path<'_>, spec: &Value) {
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

/// A Linux namespace is either the pod's or the host's. A pod with its own user namespace would have no privileges in a host namespace.
fn namespaces(report: &mut Report, path: &Path<'_>, spec: &Value) {
    if spec["shareProcessNamespace"] == true && spec["hostPID"] == true {
        let detail = "may not be set together with `hostPID`";
        report.invalid(&path.child("shareProcessNamespace"), true, detail);
    }
    for field in ["hostNetwork", "hostPID", "hostIPC"] {
        if spec["hostUsers"] == false && spec[field] == true {
            report.forbidden(&path.child(field), "when `hostUsers` is false");
        }
    }
}

/// Validates the pod security context, including user and group IDs.
fn security(report: &mut Report, path: &Path<'_>, context: &Value) {
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        identity(report, &path.child(field), &context[field]);
    }
    for (index, group) in items(context, "supplementalGroups").iter().enumerate() {
        identity(report, &path.child("supplementalGroups").index(index), group);
    }
    report.one_of(
        &path.child("fsGroupChangePolicy"),
        &context["fsGroupChangePolicy"],
        &["Always", "OnRootMismatch"],
    );
    profile(report, &path.child("seccompProfile"), &context["seccompProfile"]);
    for (index, sysctl) in items(context, "sysctls").iter().enumerate() {
        let name = text(sysctl, "name");
        let reasons = names::sysctl(name);
        report.reasons(&path.child("sysctls").index(index).child("name"), name, reasons);
    }
    for (field, values) in [
        ("supplementalGroupsPolicy", ["Merge", "Strict"]),
        ("seLinuxChangePolicy", ["MountOption", "Recursive"]),
    ] {
        report.ratcheted().one_of(&path.child(field), &context[field], &values);
    }
    app_armor(report, &path.child("appArmorProfile"), &context["appArmorProfile"]);
}

/// Nodes have no AppArmor, so the runtime's default is no profile.
fn app_armor(report: &mut Report, path: &Path<'_>, profile: &Value) {
    if text(profile, "type") == "Localhost" {
        return report.not_yet(&path.child("type"));
    }
    report.ratcheted().one_of(&path.child("type"), &profile["type"], &PROFILE_TYPES);
    report.ratcheted().not_yet_if_set(path, profile, "localhostProfile");
}

fn identity(report: &mut Report, path: &Path<'_>, id: &Value) {
    if id.as_i64().is_some_and(|id| !(0..=i64::from(u32::MAX)).contains(&id)) {
        report.invalid(path, id.clone(), &format!("must be between 0 and {}, inclusive", u32::MAX));
    }
}

fn profile(report: &mut Report, path: &Path<'_>, profile: &Value) {
    if profile.is_null() {
        return;
    }
    match text(profile, "type") {
        "" => report.required(&path.child("type"), "type is required when seccompProfile is set"),
        "Localhost" => return report.not_yet(&path.child("type")),
        _ => report.one_of(&path.child("type"), &profile["type"], &PROFILE_TYPES),
    }
    report.ratcheted().not_yet_if_set(path, profile, "localhostProfile");
}

/// Rejects unimplemented fields that would change how the pod runs.
fn not_yet(report: &mut Report, path: &Path<'_>, spec: &Value) {
    for field in ["resourceClaims", "schedulingGroup", "evictionResponders"] {
        report.not_yet_if_set(path, spec, field);
    }
    report.ratcheted().one_of(&path.child("os"), &spec["os"]["name"], &["linux", "windows"]);
    if text(&spec["os"], "name") == "windows" {
        report.not_yet(&path.child("os").child("name"));
    }
}
