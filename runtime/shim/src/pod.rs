//! Pod sandbox setup: namespaces, loopback, hostname, sysctls, shared memory and cgroup.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::sched::{CloneFlags, setns, unshare};
use podium_shim_protocol::record::RecordError;
use podium_shim_protocol::{PodConfig, paths, record};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use thiserror::Error;

use crate::cgroup::{CgroupError, ManagedCgroup};
use crate::external_runtime::{self, ExternalRuntime};
use crate::loopback;
use crate::pause_process::{Namespace, PauseProcess};
use crate::seccomp::Filter;
use crate::sysctl::{self, Stage};
use crate::user_namespace::UserNamespace;

/// The default size of a pod's `/dev/shm`, as in Docker.
const SHM_BYTES_DEFAULT: u64 = 64 << 20;

/// Default sysctls that let containers bind low ports and send pings without capabilities, as containerd sets for pods
/// with their own network namespace.
const NETWORK_SYSCTLS: [(&str, &str); 2] = [
    ("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"),
    ("/proc/sys/net/ipv4/ping_group_range", "0 2147483647"),
];

/// A failure of sandbox setup.
#[derive(Debug, Error)]
pub enum SetUpError {
    /// The pod's configuration cannot be read.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The agent has not written the pod's configuration.
    #[error("the pod configuration file {} does not exist", .0.display())]
    NoConfig(PathBuf),
    #[error("cannot {action}")]
    Io {
        action: String,
        #[source]
        source: io::Error,
    },
    /// A cgroup could not be created or configured.
    #[error("cannot prepare the pod's cgroup: {0}")]
    Cgroup(String),
    /// The sysctl is not confined to the pod's namespaces.
    #[error("sysctl {0:?} is not allowed: it would affect the node, not only the pod")]
    Sysctl(String),
    /// The pod's external runtime cannot provide this setting.
    #[error("the pod's runtime handler does not support {0}")]
    Unsupported(&'static str),
    /// The namespace options conflict.
    #[error("a pod with {0} of its own cannot have the node's {1}")]
    Namespaces(&'static str, &'static str),
}

impl From<CgroupError> for SetUpError {
    fn from(error: CgroupError) -> Self {
        Self::Cgroup(crate::failure::chain(&error))
    }
}

/// A pod sandbox.
#[derive(Debug)]
pub(crate) struct Pod {
    pub(crate) dir: PathBuf,
    pub(crate) config: PodConfig,
    pub(crate) group: ManagedCgroup,
    /// The source of the containers' `/dev/shm`.
    pub(crate) shm: PathBuf,
    pub(crate) users: Option<UserNamespace>,
    /// The pause process, which is PID 1 of a shared PID namespace.
    pub(crate) pause: Option<PauseProcess>,
    /// The runtime that replaces libcontainer, if any.
    pub(crate) external: Option<Rc<ExternalRuntime>>,
    interfaces_configured: Cell<bool>,
}

impl Pod {
    /// Sets the sysctls of network interfaces. This happens only once, because an init container may change them
    /// afterwards.
    pub(crate) fn configure_interfaces(&self) -> Result<(), SetUpError> {
        if !self.interfaces_configured.get() {
            sysctl::apply(&self.config, Stage::Interfaces)?;
            self.interfaces_configured.set(true);
        }
        Ok(())
    }

    /// Maps a user or group ID inside the pod to the corresponding ID on the node.
    pub(crate) fn host_id(&self, id: u32) -> u32 {
        self.config.first_host_id.unwrap_or(0).saturating_add(id)
    }

    /// The cache directory of compiled seccomp filters.
    pub(crate) fn filter_dir(&self) -> PathBuf {
        self.dir.join(&self.config.filter_dir)
    }
}

/// Sets the pod up in this process, which must be single-threaded.
pub(crate) fn set_up(dir: &Path) -> Result<Pod, SetUpError> {
    let path = paths::pod_config(dir);
    let config: PodConfig = record::read(&path)?.ok_or(SetUpError::NoConfig(path))?;
    check(&config)?;
    let external = ExternalRuntime::open(dir).map_err(failed("open the pod's runtime handler"))?;
    if external.is_some()
        && let Some(setting) = external_runtime::unsupported_in_pod(&config)
    {
        return Err(SetUpError::Unsupported(setting));
    }
    let group = ManagedCgroup::pod(&config.cgroup)?;
    group.limit(&config.resources, false)?;
    group.child("shim")?.enter()?;
    if let Some(adjustment) = config.resources.oom_score_adj {
        set_oom_score(adjustment);
    }
    enter_namespaces(&config)?;
    let mut pause = start_pause_process(dir, &config).map_err(failed("start the pause process"))?;
    let users = pause
        .as_ref()
        .zip(config.first_host_id)
        .map(|(pause, first_host_id)| join_namespaces(pause, first_host_id));
    let users = users.transpose().map_err(failed("create the pod's user namespace"))?;
    if !config.host_network {
        loopback::bring_up().map_err(failed("bring the loopback link up"))?;
        for (path, value) in NETWORK_SYSCTLS {
            // Absent where the kernel has no IPv4.
            let _ = fs::write(path, value);
        }
        if !config.hostname.is_empty() {
            nix::unistd::sethostname(&config.hostname)
                .map_err(|error| failed("set the host name")(error.into()))?;
        }
    }
    match &mut pause {
        Some(pause) => pause.finish().map_err(failed("prepare the pod's namespaces"))?,
        None => sysctl::apply(&config, Stage::Namespaces)?,
    }
    // Only a shared PID namespace needs the pause process to stay. Dropping it lets it exit.
    let pause = if config.shared_pid { pause } else { None };
    let shm = mount_shm(dir, &config)?;
    Ok(Pod {
        dir: dir.to_owned(),
        config,
        group,
        shm,
        users,
        pause,
        external,
        interfaces_configured: Cell::new(false),
    })
}

fn check(config: &PodConfig) -> Result<(), SetUpError> {
    let on_host = config.host_network || config.host_pid || config.host_ipc || config.host_mounts;
    if config.first_host_id.is_some() && on_host {
        return Err(SetUpError::Namespaces("users", "network, processes, IPC or mounts"));
    }
    if config.shared_pid && config.host_pid {
        return Err(SetUpError::Namespaces("a process namespace", "processes"));
    }
    Ok(())
}

/// Starts a pause process if the pod needs one. That process sets the sysctls, because some require root in the pod's
/// user namespace.
fn start_pause_process(dir: &Path, config: &PodConfig) -> io::Result<Option<PauseProcess>> {
    let mut flags = CloneFlags::empty();
    flags.set(CloneFlags::CLONE_NEWPID, config.shared_pid);
    if config.first_host_id.is_some() {
        // The pod's capabilities apply only in namespaces that its user namespace owns.
        flags |= CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS | own_namespaces(config);
    }
    if flags.is_empty() {
        return Ok(None);
    }
    let filter = Filter::load_cached(&BTreeSet::new(), &dir.join(&config.filter_dir))?;
    PauseProcess::start(flags, &filter, || {
        sysctl::apply(config, Stage::Namespaces).map_err(io::Error::other)
    })
    .map(Some)
}

/// Joins the namespaces that the pod's user namespace owns, but not the user namespace itself.
fn join_namespaces(pause: &PauseProcess, first_host_id: u32) -> io::Result<UserNamespace> {
    for kind in ["net", "uts", "ipc"] {
        setns(Namespace::open(pause.pid, kind)?.0, CloneFlags::empty())?;
    }
    UserNamespace::map(pause.pid, first_host_id)
}

fn failed(action: impl Into<String>) -> impl FnOnce(io::Error) -> SetUpError {
    let action = action.into();
    move |source| SetUpError::Io { action, source }
}

/// Sets this process's `oom_score_adj`, best effort: lowering it needs a capability that tests lack.
pub(crate) fn set_oom_score(adjustment: i32) {
    let adjustment = crate::native::clamp_oom_score(adjustment);
    let _ = fs::write("/proc/self/oom_score_adj", adjustment.to_string());
}

/// The namespaces that containers inherit from the shim.
fn own_namespaces(config: &PodConfig) -> CloneFlags {
    let mut flags = CloneFlags::empty();
    if !config.host_network {
        flags |= CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
    }
    if !config.host_ipc {
        flags |= CloneFlags::CLONE_NEWIPC;
    }
    flags
}

/// Moves the shim into new namespaces. In a pod with a user namespace, the pause process creates all but the mount
/// namespace.
fn enter_namespaces(config: &PodConfig) -> Result<(), SetUpError> {
    let mut flags = CloneFlags::empty();
    flags.set(CloneFlags::CLONE_NEWNS, !config.host_mounts);
    if config.first_host_id.is_none() {
        flags |= own_namespaces(config);
    }
    unshare(flags).map_err(|error| failed("create the pod's namespaces")(error.into()))?;
    if !config.host_mounts {
        // The agent's later mounts propagate in, and the shim's do not propagate out.
        let receive = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        mount_change("/", receive)
            .map_err(|error| failed("separate the pod's mounts")(error.into()))?;
    }
    Ok(())
}

/// Mounts the pod's `/dev/shm` and returns its path. A pod with `hostIPC` uses the node's.
fn mount_shm(dir: &Path, config: &PodConfig) -> Result<PathBuf, SetUpError> {
    if config.host_ipc {
        return Ok(PathBuf::from("/dev/shm"));
    }
    let shm = dir.join("shm");
    fs::create_dir_all(&shm).map_err(failed("create the pod's shared memory directory"))?;
    let size = if config.shm_bytes == 0 { SHM_BYTES_DEFAULT } else { config.shm_bytes };
    let root = config.first_host_id.unwrap_or(0);
    let options = format!("mode=1777,size={size},uid={root},gid={root}");
    let options = std::ffi::CString::new(options).unwrap_or_default();
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("shm", &shm, "tmpfs", flags, options.as_c_str())
        .map_err(|error| failed("mount the pod's shared memory")(error.into()))?;
    Ok(shm)
}
