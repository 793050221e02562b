//! Killing and removing pod cgroups. The shim (a pod's supervisor process) uses this module for its containers, and the
//! node agent uses it for a pod whose shim has died.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The cgroup2 mount point.
pub const ROOT: &str = "/sys/fs/cgroup";

/// A handle to a cgroup (v2), which may not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Returns a handle to `cgroup`, an absolute path within the cgroup2 mount, as in [`crate::PodConfig::cgroup`].
    #[must_use]
    pub fn at(cgroup: &str) -> Self {
        Self { path: Path::new(ROOT).join(cgroup.trim_start_matches('/')) }
    }

    /// The child cgroup `name`.
    #[must_use]
    pub fn below(&self, name: &str) -> Self {
        Self { path: self.path.join(name) }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Atomically sends SIGKILL to all processes in the cgroup and its descendants. A missing cgroup is not an error.
    pub fn kill(&self) -> io::Result<()> {
        match fs::write(self.path.join("cgroup.kill"), "1") {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Whether the cgroup or a descendant has a process. False for a missing cgroup.
    #[must_use]
    pub fn is_populated(&self) -> bool {
        fs::read_to_string(self.path.join("cgroup.events"))
            .is_ok_and(|events| events.lines().any(|line| line == "populated 1"))
    }

    /// Removes the cgroup and its descendants. Returns false while processes remain or are still exiting; retry then.
    #[must_use]
    pub fn remove(&self) -> bool {
        remove_tree(&self.path)
    }
}

fn remove_tree(path: &Path) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        for entry in entries.flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                remove_tree(&entry.path());
            }
        }
    }
    match fs::remove_dir(path) {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
