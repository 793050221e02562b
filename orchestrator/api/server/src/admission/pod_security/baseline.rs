//! Checks of the `baseline` Pod Security Standard, which prevents known privilege escalations.

use std::collections::BTreeSet;

use podium_types::object::{at, i64_at, list_at, str_at};
use serde_json::Value;

use super::checks::{
    Pod, Violation, containers, context, counted, describe_setters, find_forbidden_profile, plural,
    quoted, violation,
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

/// The AppArmor or seccomp profile types outside [`PROFILES`] that a pod sets, and where it sets them.
struct ForbiddenProfiles<'a> {
    types: BTreeSet<String>,
    is_on_pod: bool,
    /// The names of the containers that set one.
    offenders: Vec<&'a str>,
}

/// Examines the security context field `profile` of the pod and of each container.
fn find_forbidden_profiles<'a>(pod: &Pod<'a>, profile: &str) -> ForbiddenProfiles<'a> {
    let forbidden_type = |owner| find_forbidden_profile(owner, profile, &PROFILES);
    let owners = std::iter::once(pod.spec).chain(pod.containers());
    ForbiddenProfiles {
        types: owners.filter_map(forbidden_type).map(str::to_owned).collect(),
        is_on_pod: forbidden_type(pod.spec).is_some(),
        offenders: pod.containers_that(|container| {
            find_forbidden_profile(container, profile, &PROFILES).is_some()
        }),
    }
}

/// Forbids AppArmor profiles other than the runtime's default and local ones, in fields and in annotations.
pub(super) fn app_armor(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let ForbiddenProfiles { types, is_on_pod, offenders } =
        find_forbidden_profiles(pod, "appArmorProfile");
    let is_allowed = |value: &str| {
        value.is_empty() || value == "runtime/default" || value.starts_with("localhost/")
    };
    let annotations: BTreeSet<String> = pod
        .annotations()
        .filter(|(key, value)| key.starts_with(APP_ARMOR_ANNOTATION) && !is_allowed(value))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    let mut setters = Vec::from_iter(describe_setters(is_on_pod, &offenders));
    if !annotations.is_empty() {
        setters.push(plural("annotation", "annotations", annotations.len()).to_owned());
    }
    if setters.is_empty() {
        return None;
    }
    let values: Vec<String> = types.into_iter().chain(annotations).collect();
    Some(violation(
        plural("forbidden AppArmor profile", "forbidden AppArmor profiles", values.len()),
        format!(
            "{} must not set AppArmor profile type to {}",
            setters.join(" and "),
            quoted(values)
        ),
    ))
}

/// Forbids adding capabilities that containers do not have by default.
pub(super) fn capabilities(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let disallowed = |container: &Value| disallowed_capabilities(container, &CAPABILITIES);
    let offenders = pod.containers_that(|container| !disallowed(container).is_empty());
    let added: BTreeSet<String> = pod.containers().flat_map(disallowed).collect();
    (!offenders.is_empty()).then(|| {
        let added = quoted(added);
        violation(
            "non-default capabilities",
            format!(
                "{} must not include {added} in securityContext.capabilities.add",
                containers(&offenders)
            ),
        )
    })
}

/// Returns the capabilities that a container adds beyond `allowed`.
pub(super) fn disallowed_capabilities(container: &Value, allowed: &[&str]) -> Vec<String> {
    let added = list_at(context(container, &["capabilities"]), &["add"]);
    let added = added.iter().filter_map(Value::as_str);
    added.filter(|capability| !allowed.contains(capability)).map(str::to_owned).collect()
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

/// Forbids host ports.
pub(super) fn host_ports(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let ports = |container: &Value| -> Vec<String> {
        let ports = list_at(container, &["ports"]).iter();
        let ports = ports.filter_map(|port| i64_at(port, &["hostPort"]));
        ports.filter(|port| *port != 0).map(|port| port.to_string()).collect()
    };
    let offenders = pod.containers_that(|container| !ports(container).is_empty());
    let numbers: BTreeSet<String> = pod.containers().flat_map(ports).collect();
    (!offenders.is_empty()).then(|| {
        let uses = plural("uses", "use", offenders.len());
        let noun = plural("hostPort", "hostPorts", numbers.len());
        let numbers: Vec<String> = numbers.into_iter().collect();
        violation(
            "hostPort",
            format!("{} {uses} {noun} {}", containers(&offenders), numbers.join(", ")),
        )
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
        let handlers = HANDLER_PATHS.into_iter().map(|path| at(container, path));
        let hosts = handlers.flat_map(|handler| {
            ["httpGet", "tcpSocket"]
                .map(|action| str_at(handler, &[action, "host"]).unwrap_or_default())
        });
        hosts.filter(|host| !host.is_empty()).map(str::to_owned).collect()
    };
    let mut offenders = pod.containers_that(|container| !hosts(container).is_empty());
    offenders.sort_unstable();
    let all_hosts: BTreeSet<String> = pod.containers().flat_map(hosts).collect();
    (!offenders.is_empty()).then(|| {
        let uses = plural("uses", "use", offenders.len());
        let noun = plural("probe or lifecycle host", "probe or lifecycle hosts", all_hosts.len());
        let detail = format!("{} {uses} {noun} {}", containers(&offenders), quoted(all_hosts));
        violation("probe or lifecycle host", detail)
    })
}

pub(super) fn privileged(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let offenders = pod.containers_that(|container| is_true(context(container, &["privileged"])));
    (!offenders.is_empty()).then(|| {
        let detail =
            format!("{} must not set securityContext.privileged=true", containers(&offenders));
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
    let offenders = pod.containers_that(|container| mount(container).is_some());
    let mounts: BTreeSet<String> = pod.containers().filter_map(mount).collect();
    (!offenders.is_empty()).then(|| {
        let detail = format!(
            "{} must not set securityContext.procMount to {}",
            containers(&offenders),
            quoted(mounts)
        );
        violation("procMount", detail)
    })
}

/// Forbids setting an SELinux user or role, or a type other than those for containers.
pub(super) fn se_linux(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    let mut allowed = vec!["", "container_t", "container_init_t", "container_kvm_t"];
    if minor >= 31 {
        allowed.push("container_engine_t");
    }
    let option = |owner: &Value, name: &str| -> String {
        context(owner, &["seLinuxOptions", name]).as_str().unwrap_or_default().to_owned()
    };
    let forbidden_type = |owner: &Value| {
        Some(option(owner, "type")).filter(|name| !allowed.contains(&name.as_str()))
    };
    let is_set = |owner: &Value, name: &str| !option(owner, name).is_empty();
    let is_forbidden = |owner: &Value| {
        forbidden_type(owner).is_some() || is_set(owner, "user") || is_set(owner, "role")
    };
    let setters = describe_setters(is_forbidden(pod.spec), &pod.containers_that(is_forbidden))?;
    let owners = || std::iter::once(pod.spec).chain(pod.containers());
    let types: BTreeSet<String> = owners().filter_map(forbidden_type).collect();
    let types: Vec<&str> = types.iter().map(String::as_str).collect();
    let mut problems = Vec::new();
    if !types.is_empty() {
        problems.push(counted("type", "types", &types));
    }
    for name in ["user", "role"] {
        if owners().any(|owner| is_set(owner, name)) {
            problems.push(format!("{name} may not be set"));
        }
    }
    let problems = problems.join("; ");
    let detail = format!("{setters} set forbidden securityContext.seLinuxOptions: {problems}");
    Some(violation("seLinuxOptions", detail))
}

/// Forbids seccomp profiles other than the runtime's default and local ones.
pub(super) fn seccomp(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    if minor < 19 {
        return seccomp_by_annotations(pod);
    }
    let ForbiddenProfiles { types, is_on_pod, offenders } =
        find_forbidden_profiles(pod, "seccompProfile");
    let setters = describe_setters(is_on_pod, &offenders)?;
    let types = quoted(types);
    let detail = format!("{setters} must not set securityContext.seccompProfile.type to {types}");
    Some(violation("seccompProfile", detail))
}

/// Checks the legacy seccomp annotations.
fn seccomp_by_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let is_allowed = |value: &str| {
        ["runtime/default", "docker/default"].contains(&value) || value.starts_with("localhost/")
    };
    let is_of_container = |key: &str| {
        let name = key.strip_prefix(SECCOMP_CONTAINER_ANNOTATION);
        name.is_some_and(|name| {
            pod.containers().any(|container| str_at(container, &["name"]) == Some(name))
        })
    };
    let annotations = pod.annotations();
    let forbidden: BTreeSet<String> = annotations
        .filter(|(key, value)| {
            (*key == SECCOMP_ANNOTATION || is_of_container(key)) && !is_allowed(value)
        })
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    let forbidden: Vec<String> = forbidden.into_iter().collect();
    (!forbidden.is_empty()).then(|| {
        let noun = plural("annotation", "annotations", forbidden.len());
        violation("seccompProfile", format!("forbidden {noun} {}", forbidden.join(", ")))
    })
}

pub(super) fn sysctls(pod: &Pod<'_>, minor: u32) -> Option<Violation> {
    let is_safe =
        |name: &str| SYSCTLS.iter().any(|(since, safe_name)| *safe_name == name && minor >= *since);
    let set = list_at(context(pod.spec, &["sysctls"]), &[]).iter();
    let set = set.map(|sysctl| str_at(sysctl, &["name"]).unwrap_or_default());
    let forbidden: Vec<&str> = set.filter(|name| !is_safe(name)).collect();
    (!forbidden.is_empty()).then(|| violation("forbidden sysctls", forbidden.join(", ")))
}

pub(super) fn windows_host_process(pod: &Pod<'_>, _: u32) -> Option<Violation> {
    let is_host_process =
        |owner: &Value| is_true(context(owner, &["windowsOptions", "hostProcess"]));
    let setters =
        describe_setters(is_host_process(pod.spec), &pod.containers_that(is_host_process))?;
    let detail = format!("{setters} must not set securityContext.windowsOptions.hostProcess=true");
    Some(violation("hostProcess", detail))
}
