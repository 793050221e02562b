//! Checks of the `restricted` Pod Security Standard, which enforces pod hardening best practices.

use std::collections::BTreeSet;

use podium_types::object::{list_at, str_at};
use serde_json::Value;

use super::baseline::{PROFILES, disallowed_capabilities, unmasked_proc};
use super::checks::{
    Pod, Violation, containers, context, counted, describe_setters, find_forbidden_profile, plural,
    quoted, violation,
};

/// The Kubernetes minor version from which Windows pods are exempt from Linux-only settings.
const WINDOWS_SINCE: u32 = 25;
/// The Kubernetes minor version from which root is allowed inside a user namespace.
const USER_NAMESPACES_SINCE: u32 = 35;
/// Allowed volume types: those that do not expose the host or make its kernel mount remote storage.
const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

pub(super) fn privilege_escalation(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= WINDOWS_SINCE && pod.is_windows() {
        return None;
    }
    let may_escalate =
        |container: &Value| *context(container, &["allowPrivilegeEscalation"]) != false;
    let offenders = pod.containers_that(may_escalate);
    (!offenders.is_empty()).then(|| {
        let offenders = containers(&offenders);
        let detail = format!("{offenders} must set securityContext.allowPrivilegeEscalation=false");
        violation("allowPrivilegeEscalation != false", detail)
    })
}

/// Requires every container to drop all capabilities, and to add none but `NET_BIND_SERVICE`.
pub(super) fn capabilities(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= WINDOWS_SINCE && pod.is_windows() {
        return None;
    }
    let drops_all = |container: &Value| {
        list_at(context(container, &["capabilities"]), &["drop"])
            .iter()
            .any(|capability| capability == "ALL")
    };
    let disallowed = |container: &Value| disallowed_capabilities(container, &["NET_BIND_SERVICE"]);
    let keeping = pod.containers_that(|container| !drops_all(container));
    let adding = pod.containers_that(|container| !disallowed(container).is_empty());
    let mut details = Vec::new();
    if !keeping.is_empty() {
        let keeping = containers(&keeping);
        details.push(format!(r#"{keeping} must set securityContext.capabilities.drop=["ALL"]"#));
    }
    if !adding.is_empty() {
        let added: BTreeSet<String> = pod.containers().flat_map(disallowed).collect();
        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            containers(&adding),
            quoted(added)
        ));
    }
    (!details.is_empty()).then(|| violation("unrestricted capabilities", details.join("; ")))
}

pub(super) fn proc_mount(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    unmasked_proc(pod)
}

/// Forbids the volume types that are not in [`VOLUMES`].
pub(super) fn volumes(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let source = |volume: &Value| -> String {
        let mut fields = volume.as_object().into_iter().flatten();
        let source = fields.find(|(field, value)| *field != "name" && !value.is_null());
        source.map_or_else(|| "unknown".to_owned(), |(field, _)| field.clone())
    };
    let volumes = list_at(pod.spec, &["volumes"])
        .iter()
        .map(|volume| (str_at(volume, &["name"]).unwrap_or_default(), source(volume)));
    let (names, sources): (Vec<&str>, BTreeSet<String>) =
        volumes.filter(|(_, source)| !VOLUMES.contains(&source.as_str())).unzip();
    (!names.is_empty()).then(|| {
        let uses = plural("uses", "use", names.len());
        let noun = plural("restricted volume type", "restricted volume types", sources.len());
        let offenders = counted("volume", "volumes", &names);
        violation(
            "restricted volume types",
            format!("{offenders} {uses} {noun} {}", quoted(sources)),
        )
    })
}

/// Requires `runAsNonRoot: true` for every container, set on it or inherited from the pod.
pub(super) fn run_as_non_root(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= USER_NAMESPACES_SINCE && pod.has_user_namespace() {
        return None;
    }
    let setting = |owner: &Value| context(owner, &["runAsNonRoot"]).as_bool();
    let reason = "runAsNonRoot != true";
    let set_to_false = pod.containers_that(|container| setting(container) == Some(false));
    if let Some(setters) = describe_setters(setting(pod.spec) == Some(false), &set_to_false) {
        let detail = format!("{setters} must not set securityContext.runAsNonRoot=false");
        return Some(violation(reason, detail));
    }
    let unset = pod.containers_that(|container| setting(container).is_none());
    (setting(pod.spec).is_none() && !unset.is_empty()).then(|| {
        let unset = containers(&unset);
        violation(reason, format!("pod or {unset} must set securityContext.runAsNonRoot=true"))
    })
}

pub(super) fn run_as_user(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= USER_NAMESPACES_SINCE && pod.has_user_namespace() {
        return None;
    }
    let is_root = |owner: &Value| context(owner, &["runAsUser"]).as_i64() == Some(0);
    let setters = describe_setters(is_root(pod.spec), &pod.containers_that(is_root))?;
    Some(violation("runAsUser=0", format!("{setters} must not set runAsUser=0")))
}

/// Requires an allowed seccomp profile for every container, set on it or inherited from the pod.
pub(super) fn seccomp(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= WINDOWS_SINCE && pod.is_windows() {
        return None;
    }
    if let Some(forbidden) = super::baseline::seccomp(pod, minor) {
        return Some(forbidden);
    }
    let has_profile = |owner: &Value| {
        let profile = context(owner, &["seccompProfile"]);
        !profile.is_null() && find_forbidden_profile(owner, "seccompProfile", &PROFILES).is_none()
    };
    let unset = pod.containers_that(|container| !has_profile(container));
    (!has_profile(pod.spec) && !unset.is_empty()).then(|| {
        let detail = format!(
            r#"pod or {} must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost""#,
            containers(&unset)
        );
        violation("seccompProfile", detail)
    })
}
