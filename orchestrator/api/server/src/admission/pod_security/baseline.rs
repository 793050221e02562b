//! Checks of the `baseline` Pod Security Standard, which prevents known privilege escalations.

use std::collections::BTreeSet;

use podium_types::object::{at, i64_at, list_at, str_at};
use serde_json::Value;

use super::checks::{
    Pod, Violation, containers, context, counted, has_other_type, plural, quoted, setters,
    violation,
};

const APP_ARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER_ANNOTATION: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// Allowed AppArmor and seccomp profile types.
pub(super) const PROFILES: [&str; 2] = ["RuntimeDefault", "Localhost"];
/// Capabilities that containers have by default.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Safe namespaced sysctls, each with the Kubernetes minor version that first allowed it.
const SYSCTLS: [(u32, &str); 14] = [
    (0, "kernel.shm_rmid_forced"),
    (0, "net.ipv4.ip_local_port_range"),
    (0, "net.ipv4.ip_unprivileged_port_start"),
    (0, "net.ipv4.ping_group_range"),
    (0, "net.ipv4.tcp_syncookies"),
    (27, "net.ipv4.ip_local_reserved_ports"),
    (29, "net.ipv4.tcp_fin_timeout"),
    (29, "net.ipv4.tcp_keepalive_intvl"),
    (29, "net.ipv4.tcp_keepalive_probes"),
    (29, "net.ipv4.tcp_keepalive_time"),
    (32, "net.ipv4.tcp_rmem"),
    (32, "net.ipv4.tcp_wmem"),
    (37, "net.ipv4.tcp_notsent_lowat"),
    (37, "net.ipv4.tcp_slow_start_after_idle"),
];

fn is_true(value: &Value) -> bool {
    value.as_bool().unwrap_or_default()
}

pub(super) fn app_armor(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let mut found = BTreeSet::new();
    let mut other = |of: &Value| has_other_type(of, "appArmorProfile", &PROFILES, &mut found);
    let of_pod = other(pod.spec);
    let of_containers: Vec<&str> = pod
        .containers()
        .filter(|it| other(it))
        .map(|it| str_at(it, &["name"]).unwrap_or_default())
        .collect();
    let is_allowed = |value: &str| {
        value.is_empty() || value == "runtime/default" || value.starts_with("localhost/")
    };
    let annotations: BTreeSet<String> = pod
        .annotations()
        .filter(|(key, value)| key.starts_with(APP_ARMOR_ANNOTATION) && !is_allowed(value))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    let annotated = (!annotations.is_empty())
        .then(|| plural("annotation", "annotations", annotations.len()).to_owned());
    let who: Vec<String> = setters(of_pod, &of_containers).into_iter().chain(annotated).collect();
    if who.is_empty() {
        return None;
    }
    let values: Vec<String> = found.into_iter().chain(annotations).collect();
    Some(violation(
        plural("forbidden AppArmor profile", "forbidden AppArmor profiles", values.len()),
        format!("{} must not set AppArmor profile type to {}", who.join(" and "), quoted(values)),
    ))
}

pub(super) fn capabilities(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let others = |container: &Value| disallowed_capabilities(container, &CAPABILITIES);
    let those = pod.containers_that(|container| !others(container).is_empty());
    let found: BTreeSet<String> = pod.containers().flat_map(others).collect();
    (!those.is_empty()).then(|| {
        let found = quoted(found);
        violation(
            "non-default capabilities",
            format!(
                "{} must not include {found} in securityContext.capabilities.add",
                containers(&those)
            ),
        )
    })
}

/// Returns the capabilities that a container adds beyond `allowed`.
pub(super) fn disallowed_capabilities(container: &Value, allowed: &[&str]) -> Vec<String> {
    let added = list_at(context(container, &["capabilities"]), &["add"]);
    let added = added.iter().filter_map(Value::as_str);
    added.filter(|it| !allowed.contains(it)).map(str::to_owned).collect()
}

pub(super) fn host_namespaces(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
    let shared = shared.filter(|field| is_true(at(pod.spec, &[field])));
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    (!shared.is_empty()).then(|| violation("host namespaces", shared.join(", ")))
}

pub(super) fn host_path_volumes(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let volumes = list_at(pod.spec, &["volumes"]).iter();
    let of_host = volumes.filter(|volume| !at(volume, &["hostPath"]).is_null());
    let names: Vec<&str> =
        of_host.map(|volume| str_at(volume, &["name"]).unwrap_or_default()).collect();
    (!names.is_empty()).then(|| violation("hostPath volumes", counted("volume", "volumes", &names)))
}

pub(super) fn host_ports(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let ports = |container: &Value| -> Vec<String> {
        let ports = list_at(container, &["ports"]).iter();
        let ports = ports.filter_map(|port| i64_at(port, &["hostPort"]));
        ports.filter(|port| *port != 0).map(|port| port.to_string()).collect()
    };
    let those = pod.containers_that(|container| !ports(container).is_empty());
    let found: BTreeSet<String> = pod.containers().flat_map(ports).collect();
    (!those.is_empty()).then(|| {
        let (uses, what) =
            (plural("uses", "use", those.len()), plural("hostPort", "hostPorts", found.len()));
        let found: Vec<String> = found.into_iter().collect();
        violation("hostPort", format!("{} {uses} {what} {}", containers(&those), found.join(", ")))
    })
}

/// Forbids `host` in probes and lifecycle hooks, which would make the node connect to an arbitrary host.
pub(super) fn probe_hosts(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    const HANDLER_PATHS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];
    let hosts = |container: &Value| -> Vec<String> {
        let asks = HANDLER_PATHS.into_iter().map(|path| at(container, path));
        let hosts = asks.flat_map(|ask| {
            ["httpGet", "tcpSocket"].map(|how| str_at(ask, &[how, "host"]).unwrap_or_default())
        });
        hosts.filter(|host| !host.is_empty()).map(str::to_owned).collect()
    };
    let mut those = pod.containers_that(|container| !hosts(container).is_empty());
    those.sort_unstable();
    let found: BTreeSet<String> = pod.containers().flat_map(hosts).collect();
    (!those.is_empty()).then(|| {
        let (uses, what) = (
            plural("uses", "use", those.len()),
            plural("probe or lifecycle host", "probe or lifecycle hosts", found.len()),
        );
        let detail = format!("{} {uses} {what} {}", containers(&those), quoted(found));
        violation("probe or lifecycle host", detail)
    })
}

pub(super) fn privileged(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let those = pod.containers_that(|container| is_true(context(container, &["privileged"])));
    (!those.is_empty()).then(|| {
        let detail = format!("{} must not set securityContext.privileged=true", containers(&those));
        violation("privileged", detail)
    })
}

pub(super) fn proc_mount(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor >= 35 && pod.has_user_namespace() { None } else { unmasked_proc(pod) }
}

/// Reports containers with a non-default `/proc` mount.
pub(super) fn unmasked_proc(pod: &Pod<'_>) -> Option<Violation> {
    let mount = |container: &Value| {
        let mount = context(container, &["procMount"]).as_str();
        mount.filter(|mount| *mount != "Default").map(str::to_owned)
    };
    let those = pod.containers_that(|container| mount(container).is_some());
    let found: BTreeSet<String> = pod.containers().filter_map(mount).collect();
    (!those.is_empty()).then(|| {
        let detail = format!(
            "{} must not set securityContext.procMount to {}",
            containers(&those),
            quoted(found)
        );
        violation("procMount", detail)
    })
}

pub(super) fn se_linux(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    let mut allowed = vec!["", "container_t", "container_init_t", "container_kvm_t"];
    if minor >= 31 {
        allowed.push("container_engine_t");
    }
    let option = |of: &Value, name: &str| -> String {
        context(of, &["seLinuxOptions", name]).as_str().unwrap_or_default().to_owned()
    };
    let other_type =
        |of: &Value| Some(option(of, "type")).filter(|it| !allowed.contains(&it.as_str()));
    let has = |of: &Value, name: &str| !option(of, name).is_empty();
    let is_bad = |of: &Value| other_type(of).is_some() || has(of, "user") || has(of, "role");
    let who = setters(is_bad(pod.spec), &pod.containers_that(is_bad))?;
    let all = || std::iter::once(pod.spec).chain(pod.containers());
    let types: BTreeSet<String> = all().filter_map(other_type).collect();
    let types: Vec<&str> = types.iter().map(String::as_str).collect();
    let mut found = Vec::new();
    if !types.is_empty() {
        found.push(counted("type", "types", &types));
    }
    for name in ["user", "role"] {
        if all().any(|of| has(of, name)) {
            found.push(format!("{name} may not be set"));
        }
    }
    let found = found.join("; ");
    let detail = format!("{who} set forbidden securityContext.seLinuxOptions: {found}");
    Some(violation("seLinuxOptions", detail))
}

pub(super) fn seccomp(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor < 19 {
        return seccomp_by_annotations(pod);
    }
    let mut found = BTreeSet::new();
    let mut other = |of: &Value| has_other_type(of, "seccompProfile", &PROFILES, &mut found);
    let of_pod = other(pod.spec);
    let those: Vec<&str> = pod
        .containers()
        .filter(|it| other(it))
        .map(|it| str_at(it, &["name"]).unwrap_or_default())
        .collect();
    let who = setters(of_pod, &those)?;
    let found = quoted(found);
    let detail = format!("{who} must not set securityContext.seccompProfile.type to {found}");
    Some(violation("seccompProfile", detail))
}

/// Checks the legacy seccomp annotations.
fn seccomp_by_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let is_allowed = |value: &str| {
        ["runtime/default", "docker/default"].contains(&value) || value.starts_with("localhost/")
    };
    let is_of_container = |key: &str| {
        let name = key.strip_prefix(SECCOMP_CONTAINER_ANNOTATION);
        name.is_some_and(|name| pod.containers().any(|it| str_at(it, &["name"]) == Some(name)))
    };
    let annotations = pod.annotations();
    let found: BTreeSet<String> = annotations
        .filter(|(key, value)| {
            (*key == SECCOMP_ANNOTATION || is_of_container(key)) && !is_allowed(value)
        })
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    let found: Vec<String> = found.into_iter().collect();
    (!found.is_empty()).then(|| {
        let what = plural("annotation", "annotations", found.len());
        violation("seccompProfile", format!("forbidden {what} {}", found.join(", ")))
    })
}

pub(super) fn sysctls(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    let is_safe =
        |name: &str| SYSCTLS.iter().any(|(since, known)| *known == name && minor >= *since);
    let set = list_at(context(pod.spec, &["sysctls"]), &[]).iter();
    let set = set.map(|it| str_at(it, &["name"]).unwrap_or_default());
    let found: Vec<&str> = set.filter(|name| !is_safe(name)).collect();
    (!found.is_empty()).then(|| violation("forbidden sysctls", found.join(", ")))
}

pub(super) fn windows_host_process(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let is_one = |of: &Value| is_true(context(of, &["windowsOptions", "hostProcess"]));
    let who = setters(is_one(pod.spec), &pod.containers_that(is_one))?;
    let detail = format!("{who} must not set securityContext.windowsOptions.hostProcess=true");
    Some(violation("hostProcess", detail))
}
