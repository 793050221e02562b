//! Generation of a container's OCI runtime spec (config.json). Nothing here changes the machine.
//!
//! Containers inherit the pod's network, IPC and UTS namespaces from the shim, so the spec omits them. Limits and the
//! device filter are already on the cgroup, and [`crate::workload`] loads the seccomp filter.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use podium_shim_protocol::{ContainerConfig, PodConfig, Propagation};
use serde_json::{Value, json};

use crate::devices::Node;
use crate::identity::Identity;
use crate::native;

/// Paths that are masked in containers, because they expose the machine or other containers.
const MASKED: [&str; 11] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
];

/// Hardware paths that are masked in containers. Hosts of virtual machines have them.
const MASKED_HARDWARE: [&str; 2] =
    ["/sys/devices/virtual/powercap", "/sys/devices/system/cpu/cpu0/thermal_throttle"];

/// Kernel paths that are read-only in containers.
const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The temporary location of mounts that belong in `/dev`. libcontainer populates `/dev` after mounting, and fails if
/// an entry already exists. A volume at `/dev`, or at one of [`DEV_ENTRIES`], is therefore mounted here, and
/// [`crate::workload`] moves it into place afterwards.
const WAITING_DEV: &str = "/dev/.volume";

/// The devices and symlinks that libcontainer creates in `/dev`.
const DEV_ENTRIES: [&str; 12] = [
    "null", "zero", "full", "tty", "random", "urandom", "ptmx", "kcore", "fd", "stdin", "stdout",
    "stderr",
];

/// The `PATH` for images that set none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(crate) struct SpecInputs<'a> {
    pub(crate) pod: &'a PodConfig,
    /// The container's configuration, with mounts in mount order, staged sources and resolved destinations.
    pub(crate) container: &'a ContainerConfig,
    /// Where the root filesystem is mounted.
    pub(crate) root: &'a Path,
    /// The pod's `/dev/shm`.
    pub(crate) shm: &'a Path,
    /// The container's cgroup, as an absolute path within the cgroup2 mount.
    pub(crate) cgroup: &'a Path,
    pub(crate) identity: &'a Identity,
    pub(crate) capabilities: &'a BTreeSet<&'static str>,
    /// Device nodes to create in addition to the default ones.
    pub(crate) nodes: &'a [Node],
    /// The PID namespace to join instead of a new one.
    pub(crate) processes: Option<PathBuf>,
    /// The user namespace to join.
    pub(crate) users: Option<PathBuf>,
}

/// Builds the container's OCI runtime spec.
pub(crate) fn build(inputs: &SpecInputs<'_>) -> Value {
    let security = &inputs.container.security;
    let mut linux = json!({
        "namespaces": namespaces(inputs),
        "cgroupsPath": inputs.cgroup,
        "rootfsPropagation": root_propagation(inputs.container),
        "maskedPaths": [],
        "readonlyPaths": [],
    });
    if !security.privileged && !security.unmasked_proc {
        linux["maskedPaths"] = json!(MASKED.iter().chain(&MASKED_HARDWARE).collect::<Vec<_>>());
        linux["readonlyPaths"] = json!(READ_ONLY);
    } else if native::is_native() && inputs.users.is_none() {
        // A machine of the native provider shares the host's kernel, so even a privileged container must not change
        // host-wide settings. Of `/proc/sys`, only `net` stays writable.
        let others = READ_ONLY.into_iter().filter(|path| *path != "/proc/sys").map(PathBuf::from);
        linux["readonlyPaths"] = json!(others.chain(native::global_sysctls()).collect::<Vec<_>>());
    }
    if !inputs.nodes.is_empty() {
        linux["devices"] = inputs.nodes.iter().map(device).collect();
    }
    json!({
        "ociVersion": "1.2.0",
        "root": { "path": inputs.root, "readonly": security.read_only_root },
        "process": process(inputs),
        "mounts": mounts(inputs),
        "linux": linux,
        "hooks": (!inputs.container.hooks.is_empty()).then(|| crate::hooks::spec(&inputs.container.hooks)),
    })
}

/// Whether the container has a seccomp filter.
pub(crate) fn is_filtered(container: &ContainerConfig) -> bool {
    let is_requested = container.security.seccomp == podium_shim_protocol::Seccomp::RuntimeDefault;
    is_requested && !container.security.privileged
}

/// Returns the mounts that are temporarily placed in [`WAITING_DEV`], each with its temporary and its final path.
pub(crate) fn deferred_mounts(container: &ContainerConfig) -> Vec<(PathBuf, PathBuf)> {
    if brings_dev(container) {
        return vec![(WAITING_DEV.into(), "/dev".into())];
    }
    let destinations = container.mounts.iter().map(|mount| &mount.destination);
    let pairs = destinations.map(|path| (mount_point(container, path), PathBuf::from(path)));
    pairs.filter(|(point, destination)| point != destination).collect()
}

/// Whether a volume covers `path` by the time libcontainer creates device nodes.
pub(crate) fn is_mounted_over(container: &ContainerConfig, path: &Path) -> bool {
    container
        .mounts
        .iter()
        .any(|mount| path.starts_with(mount_point(container, &mount.destination)))
}

/// Whether one of the container's mounts has the destination `/dev`.
pub(crate) fn brings_dev(container: &ContainerConfig) -> bool {
    container.mounts.iter().any(|mount| Path::new(&mount.destination) == Path::new("/dev"))
}

/// Returns the path at which libcontainer mounts the volume for `destination`. It differs for mounts that are moved
/// into `/dev` later.
fn mount_point(container: &ContainerConfig, destination: &str) -> PathBuf {
    match Path::new(destination).strip_prefix("/dev") {
        Ok(rest) if brings_dev(container) || DEV_ENTRIES.map(Path::new).contains(&rest) => {
            Path::new(WAITING_DEV).iter().chain(rest).collect()
        }
        Ok(_) | Err(_) => PathBuf::from(destination),
    }
}

/// Whether the container sees the node's cgroups. Privileged containers do, as with containerd, and monitors and eBPF
/// agents rely on that.
fn has_host_cgroups(inputs: &SpecInputs<'_>) -> bool {
    inputs.container.security.privileged && inputs.users.is_none()
}

/// Lists the namespaces that the container creates, or joins by `path`. It inherits all others from the shim.
fn namespaces(inputs: &SpecInputs<'_>) -> Vec<Value> {
    let mut namespaces = vec![json!({ "type": "mount" })];
    if !has_host_cgroups(inputs) {
        namespaces.push(json!({ "type": "cgroup" }));
    }
    if let Some(path) = &inputs.processes {
        namespaces.push(json!({ "type": "pid", "path": path }));
    } else if !inputs.pod.host_pid {
        namespaces.push(json!({ "type": "pid" }));
    }
    if let Some(path) = &inputs.users {
        namespaces.push(json!({ "type": "user", "path": path }));
    }
    namespaces
}

fn root_propagation(container: &ContainerConfig) -> &'static str {
    let both = container.mounts.iter().any(|mount| mount.propagation == Propagation::Bidirectional);
    if both { "shared" } else { "slave" }
}

/// Builds the `process` section of the OCI spec.
fn process(inputs: &SpecInputs<'_>) -> Value {
    let container = inputs.container;
    let identity = inputs.identity;
    let bounding: Vec<String> =
        inputs.capabilities.iter().map(|name| format!("CAP_{name}")).collect();
    let mut effective = bounding.clone();
    if is_filtered(container) || !deferred_mounts(container).is_empty() {
        // Granted temporarily, for loading the filter and for the deferred mounts.
        effective.push("CAP_SYS_ADMIN".to_owned());
    }
    let cwd = if container.working_dir.is_empty() { "/" } else { container.working_dir.as_str() };
    let mut process = json!({
        "terminal": container.stdio.terminal,
        "user": { "uid": identity.uid, "gid": identity.gid, "additionalGids": identity.groups },
        "args": container.args,
        "env": environment(inputs),
        "cwd": cwd,
        // Inheritable and ambient stay empty: a program without file capabilities, run by a user other than root, has
        // none.
        "capabilities": { "bounding": bounding, "effective": effective, "permitted": effective },
    });
    if let Some(adjustment) = container.resources.oom_score_adj {
        process["oomScoreAdj"] = json!(native::clamp_oom_score(adjustment));
    }
    if container.security.no_new_privileges {
        process["noNewPrivileges"] = json!(true);
    }
    process
}

/// Returns the container's environment, with defaults for `PATH`, `HOSTNAME`, `TERM` and `HOME`.
fn environment(inputs: &SpecInputs<'_>) -> Vec<String> {
    let container = inputs.container;
    // As in runc, an empty HOME counts as unset.
    let configured =
        || container.env.iter().filter(|(name, value)| name != "HOME" || !value.is_empty());
    let has = |name: &str| configured().any(|(variable, _)| variable == name);
    let mut env = Vec::with_capacity(container.env.len() + 4);
    if !has("PATH") {
        env.push(format!("PATH={DEFAULT_PATH}"));
    }
    if !has("HOSTNAME") && !inputs.pod.hostname.is_empty() {
        env.push(format!("HOSTNAME={}", inputs.pod.hostname));
    }
    if container.stdio.terminal && !has("TERM") {
        env.push("TERM=xterm".to_owned());
    }
    env.extend(configured().map(|(name, value)| format!("{name}={value}")));
    if !has("HOME") {
        env.push(format!("HOME={}", inputs.identity.home));
    }
    env
}

/// Returns the OCI mounts: the kernel filesystems, then the container's own mounts.
fn mounts(inputs: &SpecInputs<'_>) -> Vec<Value> {
    let container = inputs.container;
    let points =
        container.mounts.iter().map(|mount| json!(mount_point(container, &mount.destination)));
    let points: Vec<Value> = points.collect();
    let mut mounts = kernel_mounts(inputs);
    // A mount of the container replaces the kernel file system at the same path.
    mounts.retain(|mount| !points.contains(&mount["destination"]));
    for mount in &container.mounts {
        let access = if mount.read_only { "ro" } else { "rw" };
        let propagation = match mount.propagation {
            Propagation::Private => "rprivate",
            Propagation::HostToContainer => "rslave",
            Propagation::Bidirectional => "rshared",
        };
        mounts.push(json!({
            "destination": mount_point(container, &mount.destination), "type": "bind", "source": mount.source,
            "options": ["rbind", access, propagation],
        }));
    }
    mounts
}

/// Returns the mounts of `/proc`, `/dev`, `/sys` and the file systems below them.
fn kernel_mounts(inputs: &SpecInputs<'_>) -> Vec<Value> {
    let access = if inputs.container.security.privileged { "rw" } else { "ro" };
    let sysfs_access = if native::is_native() { "ro" } else { access };
    let mount = |destination: &str, kind: &str, source: &str, options: &[&str]| json!({ "destination": destination, "type": kind, "source": source, "options": options });
    vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        // Group 5 is tty's in every distribution.
        mount(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        json!({ "destination": "/dev/shm", "type": "bind", "source": inputs.shm, "options": ["rbind", "rw"] }),
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", sysfs_access]),
        if has_host_cgroups(inputs) {
            // A new mount in the initial cgroup namespace would reset the node's mount options, such as `nsdelegate`.
            mount("/sys/fs/cgroup", "bind", "/sys/fs/cgroup", &["rbind", "rw", "rprivate"])
        } else {
            mount(
                "/sys/fs/cgroup",
                "cgroup",
                "cgroup",
                &["nosuid", "noexec", "nodev", "relatime", access],
            )
        },
    ]
}

fn device(node: &Node) -> Value {
    json!({
        "path": node.path, "type": node.kind.to_string(), "major": node.major, "minor": node.minor,
        "fileMode": node.mode, "uid": node.uid, "gid": node.gid,
    })
}

#[cfg(test)]
mod tests {
    use podium_shim_protocol::{Mount, Security};

    use super::*;

    fn spec(pod: &PodConfig, container: &ContainerConfig) -> Value {
        let identity = Identity { uid: 7, gid: 8, groups: vec![8, 9], home: "/home/me".to_owned() };
        let value = build(&SpecInputs {
            pod,
            container,
            root: Path::new("/r"),
            shm: Path::new("/shm"),
            cgroup: Path::new("/podium/pods/u/c"),
            identity: &identity,
            capabilities: &BTreeSet::from(["KILL"]),
            nodes: &[],
            processes: None,
            users: None,
        });
        let parsed: oci_spec::runtime::Spec = serde_json::from_value(value.clone()).unwrap();
        assert_eq!(
            parsed.linux().as_ref().unwrap().cgroups_path().as_deref(),
            Some(Path::new("/podium/pods/u/c"))
        );
        value
    }

    fn container() -> ContainerConfig {
        ContainerConfig {
            id: "c".to_owned(),
            args: vec!["/bin/true".to_owned()],
            ..ContainerConfig::default()
        }
    }

    #[test]
    fn default_container_has_seccomp_masked_paths_and_limited_capabilities() {
        let spec =
            spec(&PodConfig { hostname: "web-0".to_owned(), ..PodConfig::default() }, &container());
        assert!(is_filtered(&container()));
        assert!(spec["linux"]["maskedPaths"].as_array().unwrap().contains(&json!("/proc/kcore")));
        assert!(spec["linux"]["readonlyPaths"].as_array().unwrap().contains(&json!("/proc/sys")));
        assert_eq!(spec["process"]["capabilities"]["bounding"], json!(["CAP_KILL"]));
        assert!(spec["process"].get("noNewPrivileges").is_none());
        assert_eq!(
            spec["process"]["user"],
            json!({ "uid": 7, "gid": 8, "additionalGids": [8, 9] })
        );
        assert_eq!(
            spec["linux"]["namespaces"],
            json!([{ "type": "mount" }, { "type": "cgroup" }, { "type": "pid" }])
        );
        let env = spec["process"]["env"].as_array().unwrap();
        assert!(env.contains(&json!("HOSTNAME=web-0")) && env.contains(&json!("HOME=/home/me")));
        let sys = spec["mounts"]
            .as_array()
            .unwrap()
            .iter()
            .find(|mount| mount["destination"] == "/sys")
            .unwrap();
        assert!(sys["options"].as_array().unwrap().contains(&json!("ro")));
    }

    #[test]
    fn privileged_container_has_no_seccomp_filter_or_masked_paths() {
        let security = Security { privileged: true, ..Security::default() };
        let spec = spec(
            &PodConfig { host_pid: true, ..PodConfig::default() },
            &ContainerConfig { security, ..container() },
        );
        assert_eq!(spec["process"]["capabilities"]["permitted"], json!(["CAP_KILL"]));
        assert_eq!(spec["linux"]["maskedPaths"], json!([]));
        assert_eq!(spec["linux"]["namespaces"], json!([{ "type": "mount" }]));
    }

    #[test]
    fn volume_at_dev_is_deferred_with_its_nested_mounts() {
        let mount =
            |destination: &str| Mount { destination: destination.to_owned(), ..Mount::default() };
        let mounts = vec![mount("/dev/"), mount("/devices"), mount("/dev/termination-log")];
        let spec = spec(&PodConfig::default(), &ContainerConfig { mounts, ..container() });
        let all = spec["mounts"].as_array().unwrap().iter();
        let order: Vec<&str> = all.map(|mount| mount["destination"].as_str().unwrap()).collect();
        assert!(order.contains(&"/dev"));
        assert!(order.ends_with(&["/dev/.volume", "/devices", "/dev/.volume/termination-log"]));
    }

    #[test]
    fn volume_replaces_the_default_mount_at_its_destination() {
        let mount = |destination: &str| Mount {
            source: "/s".to_owned(),
            destination: destination.to_owned(),
            ..Mount::default()
        };
        let mounts = vec![mount("/dev/shm")];
        let spec = spec(&PodConfig::default(), &ContainerConfig { mounts, ..container() });
        let order: Vec<&str> = spec["mounts"]
            .as_array()
            .unwrap()
            .iter()
            .map(|mount| mount["destination"].as_str().unwrap())
            .collect();
        assert_eq!(order.iter().filter(|destination| **destination == "/dev/shm").count(), 1);
    }
}
