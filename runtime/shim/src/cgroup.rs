//! Pod cgroups (v2): one for the pod, with the children `shim` and one per container.
//!
//! The shim writes all limits itself and gives libcontainer an existing cgroup. So a missing controller is an error
//! only when a limit needs it, and the message names it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_shim_protocol::Resources;
use podium_shim_protocol::cgroup::{self, Cgroup};
use thiserror::Error;

/// The controllers that pod limits need.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];

#[derive(Debug, Error)]
pub(crate) enum CgroupError {
    /// The path is not absolute and normalized.
    #[error("{0:?} is not a path below the cgroup2 mount")]
    Path(String),
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A limit needs a controller that is not available.
    #[error("{file} is not available: the kernel has no {controller} controller here")]
    NoController { file: &'static str, controller: &'static str },
    /// The kernel does not accept the value.
    #[error("the kernel rejected the value {value:?} for the cgroup file {file}")]
    Value {
        file: &'static str,
        value: String,
        #[source]
        source: io::Error,
    },
}

/// An existing cgroup.
#[derive(Clone, Debug)]
pub(crate) struct ManagedCgroup {
    group: Cgroup,
}

impl ManagedCgroup {
    /// Creates the pod's cgroup and its parents, and enables the available controllers.
    pub(crate) fn pod(cgroup: &str) -> Result<Self, CgroupError> {
        let names = cgroup.strip_prefix('/').ok_or_else(|| CgroupError::Path(cgroup.to_owned()))?;
        let mut path = PathBuf::from(cgroup::ROOT);
        for name in names.split('/') {
            if name.is_empty() || name == "." || name == ".." {
                return Err(CgroupError::Path(cgroup.to_owned()));
            }
            enable_controllers(&path);
            path.push(name);
            create_directory(&path)?;
        }
        enable_controllers(&path);
        Ok(Self { group: Cgroup::at(cgroup) })
    }

    /// Creates a child cgroup.
    pub(crate) fn child(&self, name: &str) -> Result<Self, CgroupError> {
        let group = self.group.below(name);
        create_directory(group.path())?;
        Ok(Self { group })
    }

    pub(crate) fn path(&self) -> &Path {
        self.group.path()
    }

    /// The OCI `cgroupsPath`: an absolute path within the cgroup2 mount.
    pub(crate) fn oci_path(&self) -> PathBuf {
        Path::new("/").join(self.path().strip_prefix(cgroup::ROOT).unwrap_or(self.path()))
    }

    /// Moves the calling process into the cgroup.
    pub(crate) fn enter(&self) -> Result<(), CgroupError> {
        let path = self.path().join("cgroup.procs");
        fs::write(&path, "0").map_err(|source| CgroupError::Io { action: "enter", path, source })
    }

    /// Sends SIGKILL to every process in the cgroup and its descendants.
    pub(crate) fn kill(&self) -> Result<(), CgroupError> {
        let path = || self.path().to_owned();
        self.group.kill().map_err(|source| CgroupError::Io {
            action: "kill the processes of",
            path: path(),
            source,
        })
    }

    /// Whether any process is left.
    pub(crate) fn is_populated(&self) -> bool {
        self.group.is_populated()
    }

    /// Removes the cgroup. Returns false while its last process is still exiting.
    pub(crate) fn remove(&self) -> bool {
        self.group.remove()
    }

    /// The number of OOM kills; 0 without a memory controller.
    pub(crate) fn oom_kills(&self) -> u64 {
        fs::read_to_string(self.path().join("memory.events"))
            .ok()
            .and_then(|events| {
                events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.trim().parse().ok())
            })
            .unwrap_or(0)
    }

    /// Sets limits. No swap is allowed in addition to the memory limit, and an OOM kill ends all of a container's
    /// processes.
    pub(crate) fn limit(
        &self,
        resources: &Resources,
        kill_all_on_oom: bool,
    ) -> Result<(), CgroupError> {
        if let Some(weight) = resources.cpu_weight {
            self.set("cpu", "cpu.weight", weight.to_string())?;
        }
        if let Some(quota) = resources.cpu_quota {
            self.set("cpu", "cpu.max", format!("{} {}", quota.quota_us, quota.period_us))?;
        }
        if let Some(max) = resources.memory_max_bytes {
            self.set("memory", "memory.max", max.to_string())?;
            self.set_if_present("memory.swap.max", "0")?;
        }
        if kill_all_on_oom {
            self.set_if_present("memory.oom.group", "1")?;
        }
        if let Some(max) = resources.pids_max {
            self.set("pids", "pids.max", max.to_string())?;
        }
        Ok(())
    }

    fn set(
        &self,
        controller: &'static str,
        file: &'static str,
        value: String,
    ) -> Result<(), CgroupError> {
        let path = self.path().join(file);
        if !path.exists() {
            if crate::native::is_native() {
                // `podium up` has reported that the host cannot enforce this limit.
                return Ok(());
            }
            return Err(CgroupError::NoController { file, controller });
        }
        fs::write(&path, &value).map_err(|source| CgroupError::Value { file, value, source })
    }

    fn set_if_present(&self, file: &'static str, value: &str) -> Result<(), CgroupError> {
        let path = self.path().join(file);
        if !path.exists() {
            return Ok(());
        }
        fs::write(&path, value).map_err(|source| CgroupError::Value {
            file,
            value: value.to_owned(),
            source,
        })
    }
}

fn create_directory(path: &Path) -> Result<(), CgroupError> {
    match fs::create_dir(path) {
        Err(source) if source.kind() != io::ErrorKind::AlreadyExists => {
            Err(CgroupError::Io { action: "create the cgroup", path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

/// Enables controllers for the children of `path`. A missing controller is reported only when a limit needs it.
fn enable_controllers(path: &Path) {
    for controller in CONTROLLERS {
        let _ = fs::write(path.join("cgroup.subtree_control"), format!("+{controller}"));
    }
}
