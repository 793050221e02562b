//! Warnings about pods and pod templates that are valid but probably do not do what the author meant. The texts are
//! Kubernetes'.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::validation::annotations::{APP_ARMOR, POD_SECCOMP, SECCOMP, profile_type};
use super::validation::{PREFERRED, REQUIRED, check_each_container};
use crate::validation::resources::warn_of_fractional_bytes;
use crate::validation::selector::{deprecated_node_label, warn_of_node_label};
use crate::validation::{Path, Report, entries, ip, items, text};
use crate::{names, object, workload};

/// Maximum number of ports or files checked for overlaps, because every pair is compared.
const COMPARED_MAX: usize = 256;

pub(super) fn warn_of_pod(report: &mut Report, pod: &Value) {
    workload::warn_of_name(report, pod, "the Pod's hostname");
    warn_of_template(report, &Path::Root, pod);
}

pub(crate) fn warn_of_template(report: &mut Report, path: &Path<'_>, pod: &Value) {
    warn_of_annotations(report, &path.child("metadata.annotations"), pod);
    let path = path.child("spec");
    let spec = &pod["spec"];
    warn_of_placement(report, &path, spec);
    report.check_each(&path, spec, "volumes", warn_of_volume);
    for (list, field) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
        let mut values = BTreeSet::new();
        report.check_each(&path, spec, list, |report, path, item| {
            let path = path.child(field);
            let value = text(item, field);
            if !values.insert(value) {
                report.warn(&path, &format!("duplicate {field} {value:?}"));
            }
            if field == "ip" {
                ip::warn_if_not_canonical(report, &path, value);
            } else if value.is_empty() {
                report.warn(&path, r#"invalid empty name """#);
            }
        });
    }
    warn_of_fractional_bytes(report, &path, spec, &["overhead"]);
    check_each_container(report, &path, spec, warn_of_container);
    warn_of_ports(report, &path, spec);
    if spec["terminationGracePeriodSeconds"].as_i64().is_some_and(i64::is_negative) {
        report.warn(
            &path.child("terminationGracePeriodSeconds"),
            "must be >= 0; negative values are invalid and will be treated as 1",
        );
    }
    report.check_each(
        &path.child("dnsConfig"),
        &spec["dnsConfig"],
        "nameservers",
        |report, path, server| {
            ip::warn_if_not_canonical(report, path, server.as_str().unwrap_or_default());
        },
    );
}

/// Warns about annotations that a field has replaced.
fn warn_of_annotations(report: &mut Report, path: &Path<'_>, pod: &Value) {
    let warn = |report: &mut Report, key: &str, state: &str, field: &str| {
        if object::annotation(pod, key).is_some() {
            report.warn(&path.key(key), &format!("{state}; use the {field:?} field instead"));
        }
    };
    warn(
        report,
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+",
        "priorityClassName",
    );
    for key in
        ["security.alpha.kubernetes.io/sysctls", "security.alpha.kubernetes.io/unsafe-sysctls"]
    {
        warn(report, key, "non-functional in v1.11+", "sysctls");
    }
    let warn_of_seccomp = |report: &mut Report, key: &str, owner: &Value| {
        if owner["securityContext"]["seccompProfile"].is_null() {
            warn(report, key, "non-functional in v1.27+", "seccompProfile");
        }
    };
    warn_of_seccomp(report, POD_SECCOMP, &pod["spec"]);
    let inherited = pod["spec"]["securityContext"]["appArmorProfile"]["type"].as_str();
    check_each_container(report, path, &pod["spec"], |report, _, container| {
        let name = text(container, "name");
        warn_of_seccomp(report, &format!("{SECCOMP}{name}"), container);
        let key = format!("{APP_ARMOR}{name}");
        let is_redundant = inherited.is_some()
            && inherited == object::annotation(pod, &key).and_then(profile_type);
        if container["securityContext"]["appArmorProfile"].is_null() && !is_redundant {
            warn(report, &key, "deprecated since v1.30", "appArmorProfile");
        }
    });
}

/// Warns about deprecated labels in a NodeSelector.
pub(crate) fn warn_of_node_terms(report: &mut Report, path: &Path<'_>, selector: &Value) {
    report.check_each(path, selector, "nodeSelectorTerms", |report, path, term| {
        report.check_each(path, term, "matchExpressions", |report, path, expression| {
            warn_of_node_label(report, path, expression, "key");
        });
    });
}

/// Warns about deprecated node labels and null selectors in the scheduling constraints.
fn warn_of_placement(report: &mut Report, path: &Path<'_>, spec: &Value) {
    for (key, _) in entries(spec, "nodeSelector") {
        if let Some(notice) = deprecated_node_label(key) {
            report.warn(&path.child("nodeSelector").key(key), &notice);
        }
    }
    report.check_each(path, spec, "topologySpreadConstraints", |report, path, constraint| {
        warn_of_node_label(report, path, constraint, "topologyKey");
        warn_of_null_selector(report, path, constraint);
    });
    let path = path.child("affinity");
    let affinity = &spec["affinity"];
    for kind in ["podAffinity", "podAntiAffinity"] {
        report.check_each(&path.child(kind), &affinity[kind], REQUIRED, warn_of_null_selector);
        report.check_each(
            &path.child(kind),
            &affinity[kind],
            PREFERRED,
            |report, path, weighted| {
                warn_of_null_selector(
                    report,
                    &path.child("podAffinityTerm"),
                    &weighted["podAffinityTerm"],
                );
            },
        );
    }
    let path = path.child("nodeAffinity");
    let affinity = &affinity["nodeAffinity"];
    warn_of_node_terms(report, &path.child(REQUIRED), &affinity[REQUIRED]);
    report.check_each(&path, affinity, PREFERRED, |report, path, term| {
        report.check_each(
            &path.child("preference"),
            &term["preference"],
            "matchExpressions",
            warn_of_preference,
        );
    });
}

fn warn_of_preference(report: &mut Report, path: &Path<'_>, requirement: &Value) {
    warn_of_node_label(report, path, requirement, "key");
    report.check_each(path, requirement, "values", |report, path, value| {
        let value = value.as_str().unwrap_or_default();
        for reason in names::label_value(value) {
            report.warn(path, &format!("{value} is invalid, {reason}"));
        }
    });
}

fn warn_of_null_selector(report: &mut Report, path: &Path<'_>, term: &Value) {
    if term["labelSelector"].is_null() {
        report
            .warn(&path.child("labelSelector"), "a null labelSelector results in matching no pod");
    }
}

/// Warns about fractional byte quantities and about variables that are defined twice.
fn warn_of_container(report: &mut Report, path: &Path<'_>, container: &Value) {
    warn_of_fractional_bytes(
        report,
        &path.child("resources"),
        &container["resources"],
        &["limits", "requests"],
    );
    let mut defined = BTreeSet::new();
    report.check_each(path, container, "env", |report, path, variable| {
        let name = text(variable, "name");
        let value = text(variable, "value");
        if defined.insert(name) {
            return;
        }
        // A definition such as PATH=$(PATH):/bin extends the previous one.
        let reference = format!("$({name})");
        if value == reference || !value.contains(&reference) {
            let detail = "which may be dropped when using apply";
            report.warn(path, &format!("hides previous definition of {name:?}, {detail}"));
        }
    });
}

/// Warns about container ports that clash with an earlier one by number or name, and about a `hostIP` without a
/// `hostPort`.
fn warn_of_ports(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let mut ports = Vec::new();
    check_each_container(report, path, spec, |report, path, container| {
        report.check_each(path, container, "ports", |_, path, port| {
            ports.push((path.to_string(), port));
        });
    });
    let host_port = |port: &Value| port["hostPort"].as_i64().unwrap_or_default();
    let mut first_by_name = BTreeMap::new();
    for (index, (field, port)) in ports.iter().enumerate().take(COMPARED_MAX) {
        let path = Path::Root.child(field);
        let number = &port["containerPort"];
        let [name, protocol, address] = ["name", "protocol", "hostIP"].map(|key| text(port, key));
        if !address.is_empty() && host_port(port) == 0 {
            let port = format!("Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol}");
            report
                .warn(&path, &format!("hostIP set without hostPort: {{{port} HostIP:{address}}}"));
        }
        for (earlier, other) in &ports[..index] {
            let problem = match (host_port(port), host_port(other), text(other, "hostIP")) {
                _ if other["containerPort"] != *number || other["protocol"] != protocol => continue,
                (host, other_host, other_address)
                    if host == other_host && other_address == address =>
                {
                    "duplicate"
                }
                (0, _, _) | (_, 0, _) => "overlapping",
                (host, other_host, other_address)
                    if host == other_host && other_address.is_empty() != address.is_empty() =>
                {
                    "dangerously ambiguous"
                }
                _ => continue,
            };
            report.warn(&path, &format!("{problem} port definition with {earlier}"));
        }
        let first = *first_by_name.entry(name).or_insert(field);
        if !name.is_empty() && first != field {
            let effect = format!("services and probes that select ports by name will use {first}");
            report.warn(&path, &format!("duplicate port name {name:?} with {first}, {effect}"));
        }
    }
}

/// Warns about fractional sizes, empty projections and files whose paths overlap.
fn warn_of_volume(report: &mut Report, path: &Path<'_>, volume: &Value) {
    let claim = &volume["ephemeral"]["volumeClaimTemplate"]["spec"]["resources"];
    warn_of_fractional_bytes(
        report,
        &path.child("ephemeral.volumeClaimTemplate.spec.resources"),
        claim,
        &["requests"],
    );
    let name = text(volume, "name");
    let sources = items(&volume["projected"], "sources");
    if sources.iter().any(|source| source.as_object().is_some_and(serde_json::Map::is_empty)) {
        report.warn(&Path::Root, &format!("volume {name:?} (Projected) has no sources provided"));
    }
    let files: Vec<_> =
        sources.iter().chain([volume]).flat_map(list_files).take(COMPARED_MAX).collect();
    let contains = |outer: &str, inner: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    for (index, (file, origin)) in files.iter().enumerate() {
        for (other, other_origin) in files[..index]
            .iter()
            .filter(|(earlier, _)| contains(earlier, file) || contains(file, earlier))
        {
            let (kind, pair) = if sources.is_empty() {
                (origin.as_str(), format!("{file:?} with {other:?}"))
            } else {
                ("Projected", format!("{file:?} ({origin}) with {other:?} ({other_origin})"))
            };
            report
                .warn(&Path::Root, &format!("volume {name:?} ({kind}): overlapping paths: {pair}"));
        }
    }
}

/// Returns the paths that a volume or a projected source writes, each with a description of its origin.
fn list_files(holder: &Value) -> Vec<(&str, String)> {
    let mut files = Vec::new();
    for (kind, source) in holder.as_object().into_iter().flatten() {
        let name =
            ["name", "secretName", "signerName"].iter().find_map(|field| source[*field].as_str());
        // The name is repeated for each file, and may be of any length.
        let name = name.filter(|name| name.len() <= names::SUBDOMAIN_BYTES).unwrap_or_default();
        let origin = match kind.as_str() {
            "configMap" => format!("ConfigMap {name:?}"),
            "secret" => format!("Secret {name:?}"),
            "clusterTrustBundle" => format!("ClusterTrustBundle {name:?}"),
            "downwardAPI" => "DownwardAPI".to_owned(),
            "serviceAccountToken" => "ServiceAccountToken".to_owned(),
            _ => continue,
        };
        let paths =
            items(source, "items").iter().chain([source]).filter_map(|item| item["path"].as_str());
        files.extend(paths.map(|path| (path.trim_end_matches('/'), origin.clone())));
    }
    files
}
