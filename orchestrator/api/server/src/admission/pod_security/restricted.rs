//! Checks of the `restricted` Pod Security Standard, which enforces pod hardening best practices.

use std::collections::BTreeSet;

use podium_types::object::{list_at, str_at};
use serde_json::Value;

use super::baseline::{PROFILES, disallowed_capabilities, unmasked_proc};
use super::checks::{
    Pod, Violation, containers, context, counted, has_other_type, plural, quoted, setters,
    violation,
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
    let may = |container: &Value| *context(container, &["allowPrivilegeEscalation"]) != false;
    let those = pod.containers_that(may);
    (!those.is_empty()).then(|| {
        let those = containers(&those);
        let detail = format!("{those} must set securityContext.allowPrivilegeEscalation=false");
        violation("allowPrivilegeEscalation != false", detail)
    })
}

pub(super) fn capabilities(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= WINDOWS_SINCE && pod.is_windows() {
        return None;
    }
    let drops = |container: &Value| {
        list_at(context(container, &["capabilities"]), &["drop"]).iter().any(|it| it == "ALL")
    };
    let others = |container: &Value| disallowed_capabilities(container, &["NET_BIND_SERVICE"]);
    let (keeping, adding) =
        (pod.containers_that(|it| !drops(it)), pod.containers_that(|it| !others(it).is_empty()));
    let mut details = Vec::new();
    if !keeping.is_empty() {
        let keeping = containers(&keeping);
        details.push(format!(r#"{keeping} must set securityContext.capabilities.drop=["ALL"]"#));
    }
    if !adding.is_empty() {
        let found: BTreeSet<String> = pod.containers().flat_map(others).collect();
        details.push(format!(
            "{} must not include {} in securityContext.capabilities.add",
            containers(&adding),
            quoted(found)
        ));
    }
    (!details.is_empty()).then(|| violation("unrestricted capabilities", details.join("; ")))
}

pub(super) fn proc_mount(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    unmasked_proc(pod)
}

pub(super) fn volumes(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let source = |volume: &Value| -> String {
        let mut fields = volume.as_object().into_iter().flatten();
        let source = fields.find(|(field, value)| *field != "name" && !value.is_null());
        source.map_or_else(|| "unknown".to_owned(), |(field, _)| field.clone())
    };
    let all = list_at(pod.spec, &["volumes"])
        .iter()
        .map(|volume| (str_at(volume, &["name"]).unwrap_or_default(), source(volume)));
    let (names, sources): (Vec<&str>, BTreeSet<String>) =
        all.filter(|(_, source)| !VOLUMES.contains(&source.as_str())).unzip();
    (!names.is_empty()).then(|| {
        let (uses, what) = (
            plural("uses", "use", names.len()),
            plural("restricted volume type", "restricted volume types", sources.len()),
        );
        let those = counted("volume", "volumes", &names);
        violation("restricted volume types", format!("{those} {uses} {what} {}", quoted(sources)))
    })
}

pub(super) fn run_as_non_root(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= USER_NAMESPACES_SINCE && pod.has_user_namespace() {
        return None;
    }
    let setting = |of: &Value| context(of, &["runAsNonRoot"]).as_bool();
    let reason = "runAsNonRoot != true";
    let denying = pod.containers_that(|it| setting(it) == Some(false));
    if let Some(who) = setters(setting(pod.spec) == Some(false), &denying) {
        let detail = format!("{who} must not set securityContext.runAsNonRoot=false");
        return Some(violation(reason, detail));
    }
    let unset = pod.containers_that(|it| setting(it).is_none());
    (setting(pod.spec).is_none() && !unset.is_empty()).then(|| {
        let unset = containers(&unset);
        violation(reason, format!("pod or {unset} must set securityContext.runAsNonRoot=true"))
    })
}

pub(super) fn run_as_user(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= USER_NAMESPACES_SINCE && pod.has_user_namespace() {
        return None;
    }
    let is_root = |of: &Value| context(of, &["runAsUser"]).as_i64() == Some(0);
    let who = setters(is_root(pod.spec), &pod.containers_that(is_root))?;
    Some(violation("runAsUser=0", format!("{who} must not set runAsUser=0")))
}

pub(super) fn seccomp(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= WINDOWS_SINCE && pod.is_windows() {
        return None;
    }
    if let Some(found) = super::baseline::seccomp(pod, minor) {
        return Some(found);
    }
    let has_profile = |of: &Value| {
        let profile = context(of, &["seccompProfile"]);
        !profile.is_null() && !has_other_type(of, "seccompProfile", &PROFILES, &mut BTreeSet::new())
    };
    let unset = pod.containers_that(|it| !has_profile(it));
    (!has_profile(pod.spec) && !unset.is_empty()).then(|| {
        let detail = format!(
            r#"pod or {} must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost""#,
            containers(&unset)
        );
        violation("seccompProfile", detail)
    })
}
