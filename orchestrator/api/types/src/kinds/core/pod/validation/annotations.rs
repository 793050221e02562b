//! Validation of the pod annotations that Kubernetes defines.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{check_each_container, validate_tolerations, volume};
use crate::object::{annotation, annotations};
use crate::validation::{Path, Report, text};

pub(in super::super) const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// Key prefix of the per-container seccomp annotation. As with the AppArmor prefix, the container's name follows it.
pub(in super::super) const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub(in super::super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Validates the annotations of a pod or a template, and reports below `path`.
pub(super) fn validate(report: &mut Report, path: &Path<'_>, pod: &Value) {
    let annotations_path = path.child("annotations");
    for (key, value) in annotations(pod) {
        let path = annotations_path.key(key);
        match key {
            MIRROR if text(&pod["spec"], "nodeName").is_empty() => {
                report.invalid(
                    &path,
                    value,
                    "must set spec.nodeName if mirror pod annotation is set",
                );
            }
            "controller.kubernetes.io/pod-deletion-cost" if !is_plain_integer(value) => {
                report.invalid(&path, value, "must be a 32bit integer");
            }
            "scheduler.alpha.kubernetes.io/tolerations" if !value.is_empty() => {
                match serde_json::from_str::<Vec<Value>>(value) {
                    Ok(list) => validate_tolerations(
                        report,
                        &annotations_path.child(key),
                        &json!({"tolerations": list}),
                    ),
                    Err(error) => report.invalid(&annotations_path, key, &error.to_string()),
                }
            }
            _ if key == POD_SECCOMP || key.starts_with(SECCOMP) => {
                if let Some(file) = value.strip_prefix("localhost/") {
                    volume::require_relative_path(report, &annotations_path.child(key), file);
                } else if profile_type(value).is_none() {
                    report.invalid(
                        &annotations_path.child(key),
                        value,
                        "must be a valid seccomp profile",
                    );
                }
            }
            _ => {}
        }
        let Some(name) = key.strip_prefix(APP_ARMOR) else { continue };
        let mut exists = false;
        check_each_container(report, &path, &pod["spec"], |_, _, container| {
            exists |= container["name"] == name;
        });
        if !exists {
            report.invalid(&path, name, "container not found");
        }
        if value == "docker/default" || (!value.is_empty() && profile_type(value).is_none()) {
            report.invalid(&path, value, "invalid AppArmor profile name");
        }
    }
}

fn is_plain_integer(text: &str) -> bool {
    text == "0" || (!text.starts_with(['+', '0']) && text.parse::<i32>().is_ok())
}

/// Returns the profile type that the value of a seccomp or AppArmor annotation stands for.
pub(in super::super) fn profile_type(value: &str) -> Option<&'static str> {
    match value {
        "unconfined" => Some("Unconfined"),
        "runtime/default" | "docker/default" => Some("RuntimeDefault"),
        _ => value.starts_with("localhost/").then_some("Localhost"),
    }
}

/// Rejects profiles in the spec at `path` that contradict their legacy annotations.
pub(super) fn validate_profiles_match(report: &mut Report, path: &Path<'_>, pod: &Value) {
    let check_profile =
        |report: &mut Report, path: &Path<'_>, key: &str, owner: &Value, field: &str| {
            if let Some(profile) = owner["securityContext"][field]["type"].as_str()
                && annotation(pod, key).is_some_and(|value| profile_type(value) != Some(profile))
            {
                report.forbidden(
                    &path.child("securityContext").child(field).child("type"),
                    &format!("must match the annotation {key}"),
                );
            }
        };
    let spec = &pod["spec"];
    check_profile(report, path, POD_SECCOMP, spec, "seccompProfile");
    check_each_container(report, path, spec, |report, path, container| {
        let name = text(container, "name");
        check_profile(report, path, &format!("{SECCOMP}{name}"), container, "seccompProfile");
        let inherits = container["securityContext"]["appArmorProfile"].is_null();
        let owner = if inherits { spec } else { container };
        check_profile(report, path, &format!("{APP_ARMOR}{name}"), owner, "appArmorProfile");
    });
}

/// Rejects changes to the annotations that are fixed when a pod is created.
pub(super) fn validate_update(report: &mut Report, new: &Value, old: &Value) {
    let keys = annotations(new).chain(annotations(old)).map(|(key, _)| key);
    let keys: BTreeSet<_> =
        keys.filter(|key| *key == MIRROR || key.starts_with(APP_ARMOR)).collect();
    for key in keys.into_iter().filter(|key| annotation(new, key) != annotation(old, key)) {
        report.forbidden(
            &Path::Root.child("metadata.annotations").key(key),
            "may not be added, changed or removed",
        );
    }
}
