//! Pod and container configuration, comparable to the CRI's. The node agent (kubelet) decides every value, and the
//! pod's shim (supervisor process) applies them.

use serde::{Deserialize, Serialize};

/// The pod sandbox configuration. Written to [`crate::paths::pod_config`] before the shim starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodConfig {
    /// The pod's `metadata.uid`.
    pub uid: String,
    /// The pod's name.
    pub name: String,
    /// The pod's namespace.
    pub namespace: String,
    /// The hostname inside the pod, at most 64 bytes. It is ignored with `host_network`, where the pod has the node's
    /// hostname.
    pub hostname: String,
    /// The pod's cgroup, as an absolute path below the cgroup2 mount, such as `/kubepods/pod<uid>`.
    pub cgroup: String,
    /// The limits of the pod's cgroup.
    pub resources: Resources,
    /// Use the node's network and host name.
    pub host_network: bool,
    /// Use the node's PID namespace.
    pub host_pid: bool,
    /// Use the node's System V IPC, message queues and `/dev/shm`.
    pub host_ipc: bool,
    /// Use the node's mount namespace, as [`Propagation::Bidirectional`] requires. Set it only for pods that need it,
    /// because a killed shim then leaks its mounts.
    pub host_mounts: bool,
    /// Namespaced sysctls, named with dots or slashes (`net.ipv4.ip_unprivileged_port_start`).
    pub sysctls: Vec<(String, String)>,
    /// Size of the `/dev/shm` that the pod's containers share. 0 means the usual 64 MiB.
    pub shm_bytes: u64,
    /// The pod's log directory, created if missing: `/var/log/pods/<namespace>_<name>_<uid>`.
    pub log_dir: String,
    pub log_limits: LogLimits,
    /// All containers share a PID namespace. Incompatible with `host_pid`.
    pub shared_pid: bool,
    /// If set, the pod gets a user namespace, whose IDs from 0 map to an exclusive range of [`POD_IDS`] host IDs
    /// starting at this one. File owners stay the same as seen from the pod. Incompatible with host namespaces.
    pub first_host_id: Option<u32>,
    /// The shared cache directory for compiled seccomp filters, created if missing. It must not outlive the boot,
    /// because filters differ between versions. If empty, the pod's directory.
    pub filter_dir: String,
}

/// The number of user and group IDs in a pod's user namespace: the 16-bit range, which includes `nobody`.
pub const POD_IDS: u32 = 1 << 16;

/// Container log rotation settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLimits {
    /// The size at which a log file is renamed to `<name>.1`. Older files then become `.2` and so on.
    pub file_bytes: u64,
    /// Files kept per container attempt, the current one included; at least 1.
    pub files: u32,
}

impl Default for LogLimits {
    /// Returns the kubelet's defaults, which users' disks and log collectors are sized for.
    fn default() -> Self {
        Self { file_bytes: 10 << 20, files: 5 }
    }
}

/// A container's complete configuration, merged from the image, the pod spec and the node's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerConfig {
    /// The container's ID, never reused within the pod: at most 64 bytes of letters, digits, `-`, `_` and `.`.
    pub id: String,
    /// The container's name in the pod spec.
    pub name: String,
    /// The restart count.
    pub attempt: u32,
    /// The command and its arguments. The command is looked up in the container's `PATH`. Never empty.
    pub args: Vec<String>,
    /// The environment variables, in order. `PATH`, `HOME`, `HOSTNAME` and (with a terminal) `TERM` are added where
    /// missing.
    pub env: Vec<(String, String)>,
    /// The working directory, created if missing. Empty means `/`.
    pub working_dir: String,
    pub run_as: RunAs,
    /// The image's unpacked layers, top first. At least one.
    pub layers: Vec<String>,
    /// The empty overlayfs upper directory, on the same file system as `work_dir`. Never shared between attempts.
    pub upper_dir: String,
    /// The empty overlayfs work directory.
    pub work_dir: String,
    /// The mounts, in order. Missing destinations are created. Standard mounts such as `/proc`, `/dev`, `/dev/shm` and
    /// `/sys` are implicit.
    pub mounts: Vec<Mount>,
    pub security: Security,
    pub resources: Resources,
    /// The terminal and standard input settings.
    pub stdio: Stdio,
    /// Log file relative to [`PodConfig::log_dir`]: `<container>/<attempt>.log`.
    pub log_path: String,
    /// The ID of a running container whose PID namespace this one joins, and with which it exits. If that container is
    /// missing or not running, creation fails with [`crate::FailureKind::NotFound`] or
    /// [`crate::FailureKind::WrongState`]. Ignored if all containers already share a PID namespace.
    pub pid_namespace_of: Option<String>,
    /// The container's devices. Not supported with a user namespace.
    pub devices: Vec<Device>,
    /// Paths that the image declares with `VOLUME`. Each one outside `mounts` gets a writable copy of the image's
    /// content.
    pub anonymous_volumes: Vec<String>,
    /// The directory for the writable copies of `anonymous_volumes`, created if needed. Never shared between attempts.
    pub anonymous_volume_dir: String,
    /// The name of the container's cgroup, a child of the pod's cgroup. The rules for `id` apply, and it defaults to
    /// `id`.
    pub cgroup_name: Option<String>,
    /// The OCI hooks, in the order in which each stage runs them.
    pub hooks: Vec<Hook>,
    /// The volumes to populate before anything is mounted. Not supported with a user namespace.
    pub populations: Vec<Population>,
}

/// A request to give the directory [`POPULATED_DIRECTORY`] of a volume its initial content, unless it has had any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Population {
    /// The volume's name in the pod spec, for error messages.
    pub volume: String,
    /// The absolute path of the volume on the node.
    pub path: String,
    pub content: InitialContent,
}

/// The source of a volume's initial content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InitialContent {
    /// A directory of the container's image.
    Image(String),
    /// A directory on the node that no container can write. Its files, in the order of their names, form one tar
    /// archive.
    Archive(String),
}

/// The directory of a populated volume that holds its data. Containers mount it as a `subPath`.
pub const POPULATED_DIRECTORY: &str = "data";

/// An OCI hook, as a CDI spec requests it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    /// `prestart`, `createRuntime`, `createContainer`, `startContainer`, `poststart` or `poststop`.
    pub stage: String,
    /// The absolute path of the executable.
    pub path: String,
    /// The arguments, starting with `argv[0]`.
    pub args: Vec<String>,
    /// The environment, as `NAME=value`.
    pub env: Vec<String>,
    pub timeout_seconds: Option<u32>,
}

/// A block or character device of the node that a container may use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The absolute path of the device on the node.
    pub source: String,
    /// The absolute path in the container. Below `/dev`, a device node owned by the container's user is created.
    /// Elsewhere a mount must provide the device node.
    pub destination: String,
    pub read_only: bool,
}

/// A character device that can be added to and removed from a running container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CharDevice {
    /// The path of its node, below `/dev`.
    pub path: String,
    pub major: u32,
    pub minor: u32,
}

/// The user and groups of a container's init process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunAs {
    /// The image's user: empty, `uid`, `uid:gid`, or names that are looked up in the container's `/etc/passwd` and
    /// `/etc/group`.
    pub image_user: String,
    /// Overrides the user (`securityContext.runAsUser`).
    pub uid: Option<u32>,
    /// Overrides the group (`securityContext.runAsGroup`).
    pub gid: Option<u32>,
    /// Supplementary groups, in addition to the user's groups in `/etc/group` (`supplementalGroups`, `fsGroup`).
    pub supplemental_groups: Vec<u32>,
    /// Refuse to create a container that would run as user 0 ([`crate::FailureKind::WouldRunAsRoot`]).
    pub non_root: bool,
    /// Ignore the memberships in the image's `/etc/group` (`supplementalGroupsPolicy: Strict`).
    pub strict_groups: bool,
}

/// A bind mount from the node into the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The absolute path of an existing file or directory on the node.
    pub source: String,
    /// The `subPath` within the source, or empty. The shim creates missing directories, and resolution cannot escape
    /// the source even if containers change it concurrently.
    pub sub_path: String,
    /// Absolute path in the container. Symbolic links of the image are followed inside the container only.
    pub destination: String,
    /// Mount read-only.
    pub read_only: bool,
    pub propagation: Propagation,
    /// For an image volume, the unpacked layers, top first, which replace the source. They are read-only.
    pub layers: Vec<String>,
    /// The volume's name in the pod spec, for error messages. Empty for files that the node provides.
    pub volume: String,
    /// Whether `read_only` also applies to the mounts below the source.
    pub recursive_read_only: bool,
    /// Whether the shim may create mount points for nested mounts in the source, even if `read_only` is set.
    pub allow_mount_points: bool,
}

/// The `mountPropagation` of a bind mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    /// No propagation (`None` in the API).
    #[default]
    Private,
    /// The node's mounts propagate to the container.
    HostToContainer,
    /// Mounts propagate both ways. Needs [`PodConfig::host_mounts`] and a privileged container.
    Bidirectional,
}

/// A container's security context.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// Grants all capabilities and devices, masks no paths and applies no seccomp filter.
    pub privileged: bool,
    /// Changes to the default set of capabilities.
    pub capabilities: Capabilities,
    /// Mount the container's root read-only.
    pub read_only_root: bool,
    /// Sets `no_new_privs` (`allowPrivilegeEscalation: false`).
    pub no_new_privileges: bool,
    /// The system call filter.
    pub seccomp: Seccomp,
    /// Leave `/proc` unmasked (`procMount: Unmasked`).
    pub unmasked_proc: bool,
}

/// Changes to the default set of capabilities. Names may have any case, with or without `CAP_`, and `ALL` means every
/// capability. As in containerd, `ALL` is applied before single names, and at each step a drop wins over an addition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    pub add: Vec<String>,
    pub drop: Vec<String>,
}

/// A container's seccomp profile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Seccomp {
    /// The shim's default allow-list of system calls.
    #[default]
    RuntimeDefault,
    /// No seccomp filter.
    Unconfined,
}

/// The cgroup settings of a container or pod. A field that is `None` is not set. Setting a value whose cgroup
/// controller is unavailable fails the request, except on machines that share the host's kernel (the native provider).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// `cpu.weight`, 1 to 10,000; see [`cpu_weight`].
    pub cpu_weight: Option<u64>,
    /// `cpu.max`; see [`cpu_quota`].
    pub cpu_quota: Option<CpuQuota>,
    /// `memory.max`. No swap is allowed in addition.
    pub memory_max_bytes: Option<u64>,
    /// `pids.max`.
    pub pids_max: Option<u64>,
    /// The init process's `oom_score_adj`, -1000 to 1000. In a pod's resources, it applies to the shim.
    pub oom_score_adj: Option<i32>,
}

/// A CFS bandwidth quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuQuota {
    /// CPU time per period, in microseconds.
    pub quota_us: u64,
    /// The period, in microseconds.
    pub period_us: u64,
}

/// Converts a CPU request to `cpu.weight` by the conventional formula: to cgroup v1 shares (1024 per core, at least 2),
/// then linearly from 2–262,144 to 1–10,000, so that pods keep the ratio of their requests.
#[must_use]
#[allow(clippy::arithmetic_side_effects, reason = "`shares` is clamped")]
pub fn cpu_weight(request_millicores: u64) -> u64 {
    let shares = (request_millicores.saturating_mul(1024) / 1000).clamp(2, 262_144);
    1 + (shares - 2) * 9_999 / 262_142
}

/// Converts a CPU limit to `cpu.max`, with the kernel's default period of 100 ms and its minimum quota of 1 ms.
#[must_use]
pub fn cpu_quota(limit_millicores: u64) -> CpuQuota {
    const PERIOD_US: u64 = 100_000;
    CpuQuota {
        quota_us: (limit_millicores.saturating_mul(PERIOD_US) / 1000).max(1_000),
        period_us: PERIOD_US,
    }
}

/// A container's terminal and standard input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stdio {
    /// Allocates a terminal, whose output is logged as `stdout`.
    pub terminal: bool,
    /// Keep standard input open for [`crate::Request::Attach`]; otherwise it reads end-of-file.
    pub stdin: bool,
    /// Close standard input when the first attached client that wrote to it disconnects.
    pub stdin_once: bool,
    /// Keep the output for the first client that attaches. Until then, the container blocks when its pipes are full.
    pub awaits_attach: bool,
}

/// A terminal's size in characters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub columns: u16,
    pub rows: u16,
}

/// A process to run inside a running container. It gets the container's user, groups, capabilities, seccomp filter,
/// limits and environment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecConfig {
    /// The container's ID.
    pub container: String,
    /// The command and its arguments. Never empty.
    pub args: Vec<String>,
    /// Allocates a terminal of this size, whose master side is returned with [`crate::Reply::ExecStarted`]. Otherwise
    /// the request carries descriptors for standard input, output and error.
    pub terminal: Option<TerminalSize>,
}
