//! Ephemeral storage accounting: disk usage of the node and of each pod.
//!
//! The node's file system has no project quotas, so directories are walked, at the cost of one stat per file.
//! Container-written content is untrusted and changes concurrently. The walk follows no symlinks, crosses no mounts,
//! and is bounded in descriptors, files and memory. A pod that exceeds the bounds is flagged
//! ([`DiskUsage::uncounted`]). Deleted files that are still open count towards the disk but not towards their pod.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use podium_pod_lifecycle::eviction::{Disk, DiskUsage};
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, Stat, openat, openat2, statat, statvfs,
};
use rustix::io::Errno;

use crate::config::AgentConfig;
use crate::interface::PodRef;

/// Maximum depth of the directory walk. Each level holds an open descriptor, so that moving a directory cannot redirect
/// the walk.
const DEPTH_MAX: usize = 64;

/// Maximum files scanned per pod, which takes a few seconds.
const FILES_MAX: u64 = 1 << 20;

/// Returns the usage of the file system that contains a directory.
pub(crate) fn observe(folder: &Path) -> io::Result<Disk> {
    let stat = statvfs(folder)?;
    Ok(Disk {
        bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        files: stat.f_files,
        free_files: stat.f_favail,
    })
}

/// Measures a pod's disk usage. Unreadable entries count as zero, since they have usually just been removed.
pub(crate) fn usage_of(config: &AgentConfig, pod: &PodRef) -> DiskUsage {
    let mut usage = DiskUsage::default();
    let mut walk = UsageScan::default();
    let folder = config.pod_dir(&pod.uid);
    for (name, path) in entries(&folder.join("containers")) {
        // Instance directories are named `<container>.<attempt>`, and container names have no dots.
        let container = name.split('.').next().unwrap_or_default().to_owned();
        let total = usage.containers.entry(container).or_default();
        *total = total.saturating_add(walk.bytes_of(&path));
    }
    for (container, path) in entries(&config.pod_log_dir(&pod.namespace, &pod.name, &pod.uid)) {
        let total = usage.containers.entry(container).or_default();
        *total = total.saturating_add(walk.bytes_of(&path));
    }
    for (volume, path) in entries(&folder.join("volumes")) {
        usage.volumes.insert(volume, walk.bytes_of(&path));
    }
    usage.others = walk.bytes_of(&folder.join("etc"));
    usage.files = walk.files;
    usage.uncounted = walk.gave_up;
    usage
}

/// The recursive disk usage of a directory, in bytes.
pub(crate) fn bytes_of(folder: &Path) -> u64 {
    UsageScan::default().bytes_of(folder)
}

/// Calls `visit` with the relative path and the status of each entry below a directory. If it returns false for a
/// directory, that is not entered.
pub(crate) fn visit_entries(folder: &Path, visit: &mut dyn FnMut(&Path, &Stat) -> bool) {
    UsageScan::default().walk(folder, visit);
}

/// Lists a directory that only this process modifies, and whose entries are therefore trusted.
pub(crate) fn entries(folder: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
}

/// State of the disk usage scan of one pod.
#[derive(Default)]
struct UsageScan {
    files: u64,
    gave_up: bool,
    /// Device and inode numbers of the hard-linked files seen so far, so that each is counted once.
    linked: HashSet<(u64, u64)>,
}

impl UsageScan {
    /// The recursive disk usage of a directory, in bytes. Sets `gave_up` if the tree has too many files or is too deep.
    fn bytes_of(&mut self, folder: &Path) -> u64 {
        self.walk(folder, &mut |_, _| true)
    }

    /// Like [`Self::bytes_of`], without the contents of the directories for which `visit` returns false.
    fn walk(&mut self, folder: &Path, visit: &mut dyn FnMut(&Path, &Stat) -> bool) -> u64 {
        let mut path = PathBuf::new();
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let root = openat(CWD, folder, flags, Mode::empty()).and_then(Dir::new);
        let mut open_dirs: Vec<Dir> = root.into_iter().collect();
        let mut bytes = 0_u64;
        while let Some(current) = open_dirs.last_mut() {
            let Some(Ok(entry)) = current.read() else {
                open_dirs.pop();
                path.pop();
                continue;
            };
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            if self.files == FILES_MAX {
                self.gave_up = true;
                break;
            }
            // A concurrently deleted file uses no space.
            let Ok(stat) = current.fd().and_then(|fd| statat(fd, name, AtFlags::SYMLINK_NOFOLLOW))
            else {
                continue;
            };
            bytes = bytes.saturating_add(self.count(&stat));
            path.push(OsStr::from_bytes(name.to_bytes()));
            let is_wanted = visit(&path, &stat);
            if is_wanted && FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                match enter(current, name) {
                    Ok(_) if open_dirs.len() == DEPTH_MAX => self.gave_up = true,
                    Ok(folder) => {
                        open_dirs.push(folder);
                        continue;
                    }
                    Err(_) => {}
                }
            }
            path.pop();
        }
        bytes
    }

    fn count(&mut self, stat: &Stat) -> u64 {
        self.files = self.files.saturating_add(1);
        let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        if !is_dir && stat.st_nlink > 1 && !self.linked.insert((stat.st_dev, stat.st_ino)) {
            return 0;
        }
        // Blocks of 512 bytes, whatever the file system's are (stat(2)).
        u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512)
    }
}

/// Opens a directory unless it is a mount point.
fn enter(parent: &Dir, name: &std::ffi::CStr) -> Result<Dir, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
    Dir::new(openat2(parent.fd()?, name, flags, Mode::empty(), resolve)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::{DEPTH_MAX, usage_of};
    use crate::config::AgentConfig;
    use crate::filesystem::mounts::testing::in_mount_namespace;
    use crate::interface::PodRef;

    const MIB: usize = 1 << 20;

    #[test]
    fn disk_usage_is_attributed_to_its_writer_once() {
        in_mount_namespace(|| {
            let dir = tempfile::tempdir().expect("a folder");
            let mut config = AgentConfig::production("n".to_owned(), Vec::new(), Vec::new());
            (config.state_dir, config.log_dir) =
                (dir.path().join("state"), dir.path().join("logs"));
            let name = |it: &str| it.to_owned();
            let pod = PodRef { namespace: name("ns"), name: name("p"), uid: name("u") };
            let write = |path: &std::path::Path, size: usize| {
                fs::create_dir_all(path.parent().expect("a folder")).expect("folders");
                fs::write(path, vec![1; size]).expect("a file");
            };
            let own = config.pod_dir("u");
            let volume = own.join("volumes/v");
            write(&own.join("containers/web.0/upper/file"), MIB);
            write(&own.join("containers/web.1/upper/deep/er/file"), MIB);
            write(&config.pod_log_dir("ns", "p", "u").join("web/0.log"), MIB);
            write(&own.join("containers/side.0/upper/file"), MIB);
            write(&volume.join("file"), MIB);
            write(&own.join("etc/hosts"), MIB);
            // Files outside the pod and duplicate links.
            write(&dir.path().join("other/file"), 8 * MIB);
            fs::hard_link(volume.join("file"), volume.join("again")).expect("a link");
            symlink(dir.path().join("other"), volume.join("link")).expect("a link");
            fs::create_dir(volume.join("mount")).expect("a folder");
            rustix::mount::mount_bind(dir.path().join("other"), volume.join("mount"))
                .expect("a bind mount");

            let usage = usage_of(&config, &pod);
            let mebibytes = |bytes: u64| bytes / MIB as u64;
            assert_eq!(mebibytes(usage.containers["web"]), 3);
            assert_eq!(mebibytes(usage.containers["side"]), 1);
            assert_eq!((mebibytes(usage.volumes["v"]), mebibytes(usage.others)), (1, 1));
            assert!(!usage.uncounted);

            let deep: std::path::PathBuf = std::iter::repeat_n("d", DEPTH_MAX + 1).collect();
            write(&volume.join(deep).join("file"), MIB);
            assert!(usage_of(&config, &pod).uncounted);
        });
    }
}
