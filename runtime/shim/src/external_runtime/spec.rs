//! OCI specs for an external runtime, and the settings that a sandbox cannot have.

use std::path::Path;

use podium_shim_protocol::{ContainerConfig, PodConfig};
use serde_json::{Value, json};

use super::SANDBOX;

const CONTAINER_TYPE: &str = "io.kubernetes.cri.container-type";
const SANDBOX_ID: &str = "io.kubernetes.cri.sandbox-id";

/// Returns the first pod setting that the external runtime cannot provide, because it needs the node's kernel. With
/// `hostNetwork`, the sandbox would take over the node's addresses.
pub(crate) fn unsupported_in_pod(pod: &PodConfig) -> Option<&'static str> {
    first(&[
        (pod.host_network, "hostNetwork"),
        (pod.host_pid, "hostPID"),
        (pod.host_ipc, "hostIPC"),
        (pod.host_mounts, "mountPropagation: Bidirectional"),
        (pod.first_host_id.is_some(), "hostUsers: false"),
        (!pod.sysctls.is_empty(), "securityContext.sysctls"),
    ])
}

/// Returns the first container setting that the external runtime cannot provide, because it needs the node's kernel.
pub(crate) fn unsupported_in_container(container: &ContainerConfig) -> Option<&'static str> {
    first(&[
        (container.security.privileged, "securityContext.privileged"),
        (!container.devices.is_empty() || !container.hooks.is_empty(), "devices"),
        (
            !crate::spec::deferred_mounts(container).is_empty(),
            "a volume at /dev or at a standard device",
        ),
    ])
}

fn first(settings: &[(bool, &'static str)]) -> Option<&'static str> {
    settings.iter().find_map(|(is_set, name)| is_set.then_some(*name))
}

/// Returns the OCI spec of the sandbox's root container, which runs `shim --pause` in an empty directory.
pub(super) fn sandbox(pod: &PodConfig, root: &Path, shim: &Path, oom_score: Option<i32>) -> Value {
    let network = format!("/proc/{}/ns/net", std::process::id());
    json!({
        "ociVersion": "1.0.2",
        "annotations": {CONTAINER_TYPE: "sandbox"},
        "hostname": pod.hostname,
        "root": {"path": root, "readonly": true},
        "mounts": [{"destination": "/pause", "type": "bind", "source": shim, "options": ["bind", "ro"]}],
        "process": {
            "args": ["/pause", "--pause"], "cwd": "/", "user": {"uid": 65_534, "gid": 65_534}, "noNewPrivileges": true,
            "oomScoreAdj": oom_score.map(crate::native::clamp_oom_score),
        },
        "linux": {"namespaces": [{"type": "network", "path": network}]},
    })
}

/// Adapts the OCI spec that [`crate::spec`] built for libcontainer to the external runtime.
pub(crate) fn adapt(spec: &mut Value, pod: &PodConfig, container: &ContainerConfig) {
    spec["annotations"] = json!({CONTAINER_TYPE: "container", SANDBOX_ID: SANDBOX});
    // Inside the sandbox a path is only a name: containers with the same one share a PID namespace.
    let path = format!("/{}", container.pid_namespace_of.as_ref().unwrap_or(&container.id));
    let pid_namespace = (!pod.shared_pid).then(|| json!({"type": "pid", "path": path}));
    spec["linux"] = json!({"namespaces": pid_namespace.as_slice()});
    if let Some(mounts) = spec["mounts"].as_array_mut() {
        mounts.retain(|mount| mount["type"] != "cgroup");
    }
    // Set the final capabilities here: in the sandbox, no code of the shim drops the temporary CAP_SYS_ADMIN, and no
    // execve(2) clears the capabilities of a user other than root.
    let process = &mut spec["process"];
    let bounding = process["capabilities"]["bounding"].take();
    let effective = if process["user"]["uid"] == 0 { bounding.clone() } else { json!([]) };
    process["capabilities"] =
        json!({"bounding": bounding, "effective": effective, "permitted": effective});
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandboxed_container_holds_only_its_own_capabilities() {
        for (uid, expected) in [(0, json!(["CAP_KILL"])), (1000, json!([]))] {
            let capabilities =
                json!({"bounding": ["CAP_KILL"], "permitted": ["CAP_KILL", "CAP_SYS_ADMIN"]});
            let mut spec = json!({"process": {"user": {"uid": uid}, "capabilities": capabilities}});
            adapt(&mut spec, &PodConfig::default(), &ContainerConfig::default());
            assert_eq!(spec["process"]["capabilities"]["permitted"], expected);
        }
    }

    #[test]
    fn sandbox_rejects_the_host_network() {
        assert_eq!(unsupported_in_pod(&PodConfig::default()), None);
        let pod = PodConfig { host_network: true, ..PodConfig::default() };
        assert_eq!(unsupported_in_pod(&pod), Some("hostNetwork"));
    }
}
