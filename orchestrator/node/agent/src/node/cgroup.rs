//! Pod cgroup management: controller delegation, and killing the processes of a pod whose shim (supervisor process) has
//! died.
//!
//! The hierarchy is `<cgroup2>/kubepods/pod<uid>/…`. A cgroup can use a controller only if every ancestor delegates it,
//! and a delegating cgroup must not contain processes. The agent therefore writes `cgroup.subtree_control` from the
//! root down before the first shim starts.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Controllers used by pod cgroups. If the kernel lacks one, its limits are not enforced, which is logged once.
const CONTROLLERS: [&str; 4] = ["cpu", "memory", "pids", "io"];

/// A failed cgroup operation.
#[derive(Debug, Error)]
#[error("cannot {action} {}", path.display())]
pub(crate) struct CgroupError {
    action: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

/// Creates the parent cgroup of all pods and delegates the controllers to it. Returns the controllers that the kernel
/// lacks.
pub(crate) fn delegate(root: &Path, parent: &str) -> Result<Vec<&'static str>, CgroupError> {
    let parent = Path::new(parent);
    let mut cgroup = root.to_owned();
    let offered = read(&cgroup.join("cgroup.controllers"))?;
    let (available, missing): (Vec<_>, Vec<_>) = CONTROLLERS
        .into_iter()
        .partition(|name| offered.split_whitespace().any(|offered| offered == *name));
    let enable_command: Vec<_> = available.iter().map(|name| format!("+{name}")).collect();
    let enable_command = enable_command.join(" ");
    write(&cgroup.join("cgroup.subtree_control"), &enable_command)?;
    for part in parent.components().filter(|part| matches!(part, std::path::Component::Normal(_))) {
        cgroup.push(part);
        fs::create_dir_all(&cgroup).map_err(error("create", &cgroup))?;
        write(&cgroup.join("cgroup.subtree_control"), &enable_command)?;
    }
    Ok(missing)
}

/// Limits on all pods combined, independent of per-pod limits. Zero means unknown and sets no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodCgroupLimits {
    pub(crate) memory_bytes: u64,
    pub(crate) pids: u64,
}

/// Applies the limits to the parent cgroup created by [`delegate`], which contains no processes itself. Skips the
/// controllers reported as missing.
pub(crate) fn limit(
    root: &Path,
    parent: &str,
    limits: PodCgroupLimits,
    missing: &[&str],
) -> Result<(), CgroupError> {
    let group = root.join(parent.trim_start_matches('/'));
    for (controller, file, max) in
        [("memory", "memory.max", limits.memory_bytes), ("pids", "pids.max", limits.pids)]
    {
        if max > 0 && !missing.contains(&controller) {
            write(&group.join(file), &max.to_string())?;
        }
    }
    Ok(())
}

/// Kills every process in a cgroup and its descendants. A missing cgroup counts as empty.
pub(crate) fn kill(group: &Path) -> Result<(), CgroupError> {
    match fs::write(group.join("cgroup.kill"), "1") {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(error("kill the processes of", group)),
    }
}

/// Whether a cgroup or its descendants contain a process.
pub(crate) fn is_populated(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.events"))
        .is_ok_and(|events| events.lines().any(|line| line == "populated 1"))
}

/// Removes an empty cgroup and its descendants.
pub(crate) fn remove(group: &Path) -> Result<(), CgroupError> {
    let children = match fs::read_dir(group) {
        Ok(children) => children,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(cause) => return Err(error("list", group)(cause)),
    };
    for child in children {
        let child = child.map_err(error("list", group))?;
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&child.path())?;
        }
    }
    match fs::remove_dir(group) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(error("remove", group)),
    }
}

fn read(path: &Path) -> Result<String, CgroupError> {
    fs::read_to_string(path).map_err(error("read", path))
}

fn write(path: &Path, text: &str) -> Result<(), CgroupError> {
    fs::write(path, text).map_err(error("write", path))
}

fn error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CgroupError {
    let path = path.to_owned();
    move |source| CgroupError { action, path, source }
}

#[cfg(test)]
mod tests {
    use super::{PodCgroupLimits, delegate, limit, remove};
    use std::fs;

    #[test]
    fn controllers_are_delegated_to_the_parent_cgroup() {
        let root = tempfile::tempdir().expect("a folder");
        fs::write(root.path().join("cgroup.controllers"), "cpuset cpu io memory\n")
            .expect("a file");
        let missing = delegate(root.path(), "/podium/pods").expect("delegation");
        assert_eq!(missing, ["pids"]);
        for group in ["", "podium", "podium/pods"] {
            let written =
                fs::read_to_string(root.path().join(group).join("cgroup.subtree_control"))
                    .expect("written");
            assert_eq!(written, "+cpu +memory +io", "{group}");
        }
    }

    #[test]
    fn parent_cgroup_is_limited_for_available_controllers() {
        let root = tempfile::tempdir().expect("a folder");
        let group = root.path().join("podium/pods");
        fs::create_dir_all(&group).expect("a group");
        let limits = PodCgroupLimits { memory_bytes: 1 << 30, pids: 5000 };
        limit(root.path(), "/podium/pods", limits, &["pids"]).expect("a limit");
        let file = |name: &str| fs::read_to_string(group.join(name)).ok();
        assert_eq!((file("memory.max").as_deref(), file("pids.max")), (Some("1073741824"), None));
        limit(root.path(), "/podium/pods", limits, &[]).expect("a limit");
        assert_eq!(file("pids.max").as_deref(), Some("5000"));
    }

    #[test]
    fn cgroup_removal_is_recursive_and_idempotent() {
        let root = tempfile::tempdir().expect("a folder");
        let pod = root.path().join("uid");
        fs::create_dir_all(pod.join("redis.0")).expect("folders");
        remove(&pod).expect("removal");
        assert!(!pod.exists());
        remove(&pod).expect("removal again");
    }
}
