//! Validation of updates through `pods/status`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::security::validate_id;
use super::{annotations, resource_claims};
use crate::names;
use crate::validation::{Path, Report, ip, items, text};

/// Validates a pod's new status. A terminated container may leave that state only if its restart policy allows it.
pub(in super::super) fn validate_update(report: &mut Report, pod: &Value, old: &Value) {
    annotations::validate_update(report, pod, old);
    annotations::validate(report, &Path::Root.child("metadata"), pod);
    let path = Path::Root.child("status");
    let spec = &pod["spec"];
    let status = &pod["status"];
    let old = &old["status"];
    report.not_negative(&path.child("observedGeneration"), &status["observedGeneration"]);
    report.check_each(&path, status, "conditions", |report, path, condition| {
        report.not_negative(&path.child("observedGeneration"), &condition["observedGeneration"]);
        report.syntax(&path.child("Type"), &condition["type"], names::qualified_name);
    });
    if !text(status, "nominatedNodeName").is_empty() {
        report.syntax(
            &path.child("nominatedNodeName"),
            &status["nominatedNodeName"],
            names::dns_subdomain,
        );
    }
    if !old["qosClass"].is_null() {
        report.immutable(&path.child("qosClass"), &status["qosClass"], &old["qosClass"]);
    }
    validate_addresses(report, &path, status);
    resource_claims::validate_status(report, &path, status, spec);
    for (list, field) in [
        ("containers", "containerStatuses"),
        ("initContainers", "initContainerStatuses"),
        ("ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        let is_ephemeral = list == "ephemeralContainers";
        report.check_each(&path, status, field, |report, path, status| {
            let find_by_name = |entries| find_named(entries, &status["name"]);
            let container = find_by_name(items(spec, list));
            let ended = &find_by_name(items(old, field))["state"]["terminated"];
            if !ended.is_null()
                && status["state"]["terminated"].is_null()
                && (is_ephemeral || !may_restart(spec, container, &ended["exitCode"]))
            {
                report.forbidden(
                    &path.child("state"),
                    "may not be transitioned to non-terminated state",
                );
            }
            if is_ephemeral && !items(status, "allocatedResourcesStatus").is_empty() {
                report.forbidden(
                    &path.child("allocatedResourcesStatus"),
                    "may not be set for ephemeral containers",
                );
            } else {
                validate_devices(report, path, status, container);
            }
            let path = path.child("user.linux");
            let user = &status["user"]["linux"];
            validate_id(report, &path.child("uid"), &user["uid"]);
            validate_id(report, &path.child("gid"), &user["gid"]);
            report.check_each(&path, user, "supplementalGroups", validate_id);
        });
    }
}

/// Returns the entry with this name, or null.
fn find_named<'a>(entries: &'a [Value], name: &Value) -> &'a Value {
    entries.iter().find(|entry| entry["name"] == *name).unwrap_or(&Value::Null)
}

fn validate_addresses(report: &mut Report, path: &Path<'_>, status: &Value) {
    for field in ["podIPs", "hostIPs"] {
        let mut addresses = Vec::new();
        report.check_each(path, status, field, |report, path, item| {
            let address = text(item, "ip");
            ip::parse(report, path, address);
            ip::warn_if_not_canonical(report, &path.child("ip"), address);
            addresses.push(address);
        });
        ip::require_one_per_family(report, &path.child(field), &addresses);
    }
    if text(status, "podIP") != text(&status["podIPs"][0], "ip") {
        ip::parse(report, &path.child("podIPs").index(0), text(status, "podIP"));
    }
    if let Some(first) = items(status, "hostIPs").first().map(|entry| text(entry, "ip"))
        && first != text(status, "hostIP")
    {
        report.invalid(&path.child("hostIPs[0].ip"), first, "must be equal to `hostIP`");
    }
}

/// Whether a container may start again after it exits with `code`.
fn may_restart(spec: &Value, container: &Value, code: &Value) -> bool {
    let mut rules = items(container, "restartPolicyRules").iter().map(|rule| &rule["exitCodes"]);
    let policy = container.get("restartPolicy").unwrap_or(&spec["restartPolicy"]);
    policy == "Always"
        || (policy == "OnFailure" && code != 0)
        || rules.any(|codes| items(codes, "values").contains(code) == (codes["operator"] == "In"))
}

/// Validates the reported health of a container's devices.
fn validate_devices(report: &mut Report, path: &Path<'_>, status: &Value, container: &Value) {
    report.check_each(path, status, "allocatedResourcesStatus", |report, path, resource| {
        let name = text(resource, "name");
        let requirements = &container["resources"];
        let is_requested = match name.strip_prefix("claim:") {
            Some(claim) => {
                let claim = claim.split_once('/').unwrap_or((claim, ""));
                items(requirements, "claims")
                    .iter()
                    .any(|declared| (text(declared, "name"), text(declared, "request")) == claim)
            }
            None => !requirements["requests"][name].is_null(),
        };
        if !is_requested && !container.is_null() {
            report.invalid(
                &path.child("name"),
                name,
                "must match a request or claim of the container",
            );
        }
        let mut ids = BTreeSet::new();
        report.check_each(path, resource, "resources", |report, path, device| {
            report.one_of(
                &path.child("health"),
                &text(device, "health").into(),
                &["Healthy", "Unhealthy", "Unknown"],
            );
            if !ids.insert(text(device, "resourceID")) {
                report.duplicate(&path.child("resourceID"), text(device, "resourceID"));
            }
        });
    });
}
