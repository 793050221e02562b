//! Validation of updates through `pods/status`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::security::identity;
use super::{annotations, resource_claims};
use crate::names;
use crate::validation::{Path, Report, ip, items, text};

pub(in super::super) fn update(report: &mut Report, pod: &Value, old: &Value) {
    annotations::update(report, pod, old);
    annotations::validate(report, &Path::Root.child("metadata"), pod);
    let (path, spec, status, old) =
        (Path::Root.child("status"), &pod["spec"], &pod["status"], &old["status"]);
    report.not_negative(&path.child("observedGeneration"), &status["observedGeneration"]);
    report.each(&path, status, "conditions", |report, path, condition| {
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
    addresses(report, &path, status);
    resource_claims::status(report, &path, status, spec);
    for (list, field) in [
        ("containers", "containerStatuses"),
        ("initContainers", "initContainerStatuses"),
        ("ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        let is_ephemeral = list == "ephemeralContainers";
        report.each(&path, status, field, |report, path, status| {
            let [container, before] = [items(spec, list), items(old, field)].map(|all| {
                all.iter().find(|it| it["name"] == status["name"]).unwrap_or(&Value::Null)
            });
            let ended = &before["state"]["terminated"];
            if !ended.is_null()
                && status["state"]["terminated"].is_null()
                && (is_ephemeral || !restarts(spec, container, &ended["exitCode"]))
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
                devices(report, path, status, container);
            }
            let (path, user) = (path.child("user.linux"), &status["user"]["linux"]);
            identity(report, &path.child("uid"), &user["uid"]);
            identity(report, &path.child("gid"), &user["gid"]);
            report.each(&path, user, "supplementalGroups", identity);
        });
    }
}

fn addresses(report: &mut Report, path: &Path<'_>, status: &Value) {
    for field in ["podIPs", "hostIPs"] {
        let mut all = Vec::new();
        report.each(path, status, field, |report, path, item| {
            let address = text(item, "ip");
            ip::parse(report, path, address);
            ip::warn_if_not_canonical(report, &path.child("ip"), address);
            all.push(address);
        });
        ip::one_per_family(report, &path.child(field), &all);
    }
    if text(status, "podIP") != text(&status["podIPs"][0], "ip") {
        ip::parse(report, &path.child("podIPs").index(0), text(status, "podIP"));
    }
    if let Some(first) = items(status, "hostIPs").first().map(|it| text(it, "ip"))
        && first != text(status, "hostIP")
    {
        report.invalid(&path.child("hostIPs[0].ip"), first, "must be equal to `hostIP`");
    }
}

/// Whether a container may start again after it exits with `code`.
fn restarts(spec: &Value, container: &Value, code: &Value) -> bool {
    let mut rules = items(container, "restartPolicyRules").iter().map(|rule| &rule["exitCodes"]);
    let policy = container.get("restartPolicy").unwrap_or(&spec["restartPolicy"]);
    policy == "Always"
        || (policy == "OnFailure" && code != 0)
        || rules.any(|it| items(it, "values").contains(code) == (it["operator"] == "In"))
}

/// Validates the reported health of a container's devices.
fn devices(report: &mut Report, path: &Path<'_>, status: &Value, container: &Value) {
    report.each(path, status, "allocatedResourcesStatus", |report, path, resource| {
        let (name, wanted) = (text(resource, "name"), &container["resources"]);
        let is_requested = match name.strip_prefix("claim:") {
            Some(claim) => {
                let claim = claim.split_once('/').unwrap_or((claim, ""));
                items(wanted, "claims")
                    .iter()
                    .any(|it| (text(it, "name"), text(it, "request")) == claim)
            }
            None => !wanted["requests"][name].is_null(),
        };
        if !is_requested && !container.is_null() {
            report.invalid(
                &path.child("name"),
                name,
                "must match a request or claim of the container",
            );
        }
        let mut ids = BTreeSet::new();
        report.each(path, resource, "resources", |report, path, device| {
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
