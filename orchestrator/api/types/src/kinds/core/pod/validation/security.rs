//! Validation of pod and container security contexts.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::names;
use crate::validation::{Path, Report, items, text};

/// For each Linux namespace that a pod can share with its node, the prefixes of the sysctls that belong to it.
const NAMESPACED_SYSCTLS: [(&str, &[&str]); 2] = [
    ("hostNetwork", &["net."]),
    ("hostIPC", &["fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"]),
];

/// Validates the security context, at `path`, of a pod with this spec.
pub(super) fn validate_pod(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let context = &spec["securityContext"];
    validate_shared(report, path, context);
    validate_id(report, &path.child("fsGroup"), &context["fsGroup"]);
    report.check_each(path, context, "supplementalGroups", validate_id);
    report.one_of(
        &path.child("fsGroupChangePolicy"),
        &context["fsGroupChangePolicy"],
        &["Always", "OnRootMismatch"],
    );
    for (field, values) in [
        ("supplementalGroupsPolicy", ["Merge", "Strict"]),
        ("seLinuxChangePolicy", ["MountOption", "Recursive"]),
    ] {
        report.ratcheted().one_of(&path.child(field), &context[field], &values);
    }
    let mut seen_names = BTreeSet::new();
    report.check_each(path, context, "sysctls", |report, path, sysctl| {
        let path = path.child("name");
        let name = text(sysctl, "name");
        report.name(&path, &sysctl["name"], names::sysctl);
        if !seen_names.insert(name) {
            report.ratcheted().duplicate(&path, name);
        }
        for (field, prefixes) in NAMESPACED_SYSCTLS {
            if spec[field] == true
                && prefixes.iter().any(|prefix| name.replace('/', ".").starts_with(prefix))
            {
                report.ratcheted().invalid(
                    &path,
                    name,
                    &format!("may not be specified when '{field}' is true"),
                );
            }
        }
    });
}

/// Validates a container's security context.
pub(super) fn validate_container(report: &mut Report, path: &Path<'_>, context: &Value) {
    validate_shared(report, path, context);
    if context["allowPrivilegeEscalation"] == false {
        if context["privileged"] == true {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
            report.invalid(path, context.clone(), detail);
        }
        // Kubernetes accepts the usual spelling, SYS_ADMIN, and charts rely on that.
        if items(&context["capabilities"], "add")
            .iter()
            .any(|capability| capability == "CAP_SYS_ADMIN")
        {
            let detail = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            report.invalid(path, context.clone(), detail);
        }
    }
    report.ratcheted().one_of(
        &path.child("procMount"),
        &context["procMount"],
        &["Default", "Unmasked"],
    );
    if text(context, "procMount") == "Unmasked" {
        report.reject_unimplemented(&path.child("procMount"));
    }
}

/// Validates the fields that the security contexts of pods and containers have in common.
fn validate_shared(report: &mut Report, path: &Path<'_>, context: &Value) {
    for field in ["runAsUser", "runAsGroup"] {
        validate_id(report, &path.child(field), &context[field]);
    }
    for field in ["seccompProfile", "appArmorProfile"] {
        let path = path.child(field);
        let profile = &context[field];
        if profile["type"] == "Localhost" {
            report.reject_unimplemented(&path.child("type"));
        } else if !profile.is_null() {
            let report = if field == "appArmorProfile" { report.ratcheted() } else { &mut *report };
            report.required_one_of(
                &path.child("type"),
                &profile["type"],
                &["Localhost", "RuntimeDefault", "Unconfined"],
            );
            if !profile["localhostProfile"].is_null() {
                report.ratcheted().reject_unimplemented(&path.child("localhostProfile"));
            }
        }
    }
}

/// Validates a user or group ID. Nodes can run any 32-bit ID, but Kubernetes allows only 31 bits.
pub(super) fn validate_id(report: &mut Report, path: &Path<'_>, id: &Value) {
    let Some(id) = id.as_i64().filter(|id| !(0..=i64::from(i32::MAX)).contains(id)) else { return };
    let report = if u32::try_from(id).is_ok() { report.ratcheted() } else { report };
    report.invalid(path, id, "must be between 0 and 2147483647, inclusive");
}
