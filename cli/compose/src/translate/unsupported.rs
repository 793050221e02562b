//! The keys of the Compose Specification that Podium does not honour.
//!
//! A key is harmless if the application works the same without it, and neither its data nor its isolation depends on
//! it.

use crate::document::{Node, Value};

pub(super) enum Verdict {
    Harmless(&'static str),
    Refused(&'static str),
}

/// Returns `None` for a key that the specification does not have.
pub(super) fn judge(section: &str, key: &str) -> Option<Verdict> {
    find_harmless(section, key)
        .map(Verdict::Harmless)
        .or_else(|| find_refused(section, key).map(Verdict::Refused))
}

/// Whether a value asks for nothing.
pub(super) fn is_unset(node: &Node) -> bool {
    match &node.value {
        Value::Null | Value::Bool(false) => true,
        Value::Text(text) => text.is_empty(),
        Value::List(items) => items.is_empty(),
        Value::Map(map) => map.is_empty(),
        Value::Bool(true) | Value::Integer(_) | Value::Float(_) => false,
    }
}

/// Returns the reason why an unsupported key of `section` can be ignored, if it can.
fn find_harmless(section: &str, key: &str) -> Option<&'static str> {
    Some(match (section, key) {
        ("service", "logging") => "the machines keep and rotate all logs, and can export them",
        ("service", "ulimits") => {
            "containers may open 1,048,576 files and have the kernel's other limits; to lock memory, add the capability IPC_LOCK"
        }
        ("service", "pids_limit") | ("limits", "pids") => {
            "the machine config's podPidsLimit applies to every pod"
        }
        ("service", "memswap_limit" | "mem_swappiness") => "the machines have no swap",
        ("service", "oom_score_adj" | "oom_kill_disable") => {
            "the memory reservation decides which process is killed first"
        }
        ("service", "cpu_shares" | "cpu_percent" | "cpu_count") => {
            "use `cpus` or `deploy.resources`"
        }
        ("service", "blkio_config") => "disk I/O is not weighted or limited",
        ("service", "develop") => "it applies to `docker compose watch`",
        ("deploy" | "network" | "volume" | "secret" | "config", "labels") => {
            "nothing reads Docker's labels; use `x-podium.ingress` for a proxy's routes"
        }
        ("deploy", "rollback_config") => "a rollback follows `update_config`",
        ("update_config", "max_failure_ratio") => "any failure stops the update",
        ("restart_policy", "delay" | "window") => "the delay between restarts grows with each one",
        ("network", "ipam" | "enable_ipv6" | "enable_ipv4") => {
            "pods get their addresses from the cluster's pod network"
        }
        ("network", "driver_opts") => "all networks use the cluster's pod network",
        ("attachment", "priority" | "gw_priority") => "a pod has one network interface",
        ("tmpfs", "mode") => "every user of the container can write to a tmpfs",
        ("build", "cache_from" | "cache_to") => "the builder's local cache is used",
        ("build", "tags") => "the image is named after its service and content",
        _ => return None,
    })
}

/// Returns the advice for a key of `section` that is neither supported nor safe to ignore.
fn find_refused(section: &str, key: &str) -> Option<&'static str> {
    Some(match (section, key) {
        ("attachment", "ipv4_address" | "ipv6_address" | "link_local_ips") => {
            "pods cannot have fixed addresses; remove the key, and refer to the service by its name"
        }
        ("service" | "attachment", "mac_address")
        | ("attachment", "interface_name" | "driver_opts") => {
            "a pod's network interface cannot be configured; remove the key, or use `network_mode: host`"
        }
        ("service", "dns") => {
            "services resolve each other through the cluster's DNS; remove the key, and set the machines' name servers or create a StubDomain"
        }
        ("service", "external_links") => "put both services on a network with `external: true`",
        ("service", "gpus" | "device_cgroup_rules")
        | ("reservations", "devices" | "generic_resources") => {
            "devices are requested as extended resources; remove this key, print the manifests with `podium stack config --manifests`, and add the resource to the container"
        }
        ("service", "cpuset" | "cpu_rt_period" | "cpu_rt_runtime" | "cgroup_parent") => {
            "the node manages cgroups and CPU assignment; use `cpus`"
        }
        ("service", "storage_opt") => {
            "a container's own file system has no options; put the data in a volume"
        }
        ("service", "credential_spec" | "isolation") => "Windows containers are not supported",
        ("service", "use_api_socket") => super::mounts::NO_DOCKER,
        ("service", "provider" | "models") | ("", "models") => {
            "Docker's plugins are not available; run the dependency as a service"
        }
        ("hook", "user" | "privileged" | "working_dir" | "environment") => {
            "a hook runs with the container's settings; change them in its command"
        }
        ("volume", "driver_opts") => {
            "Docker's volume options are not supported; create a claim, for example for NFS, and declare the volume `external: true`"
        }
        ("secret" | "config", "driver" | "driver_opts" | "template_driver") => {
            "drivers are not supported; use `file` or `environment`"
        }
        ("bind", "recursive") => "mounts below a path follow Kubernetes' rules; remove the key",
        (
            "build",
            "entitlements" | "isolation" | "privileged" | "provenance" | "sbom" | "ulimits",
        ) => {
            "this option is not passed to the builder; build the image yourself, load it with `podium image load IMAGE`, and set `image`"
        }
        _ => return None,
    })
}
