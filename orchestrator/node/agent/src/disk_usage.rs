//! How full the node's disk is, and what of it each pod has written.
//!
//! There is no quota to ask: the file system of machines has no project ids. So folders are walked, which costs a look at every
//! file. What containers have made is hostile, and changes meanwhile. The walk follows no link, enters no mount, and is bounded in
//! descriptors, files and memory; whoever has more than that is told apart ([`DiskUsage::uncounted`]). A file that was deleted and is
//! still open has no name, and is not found: it counts on the disk, not on its pod.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_pod_lifecycle::eviction::{Disk, DiskUsage};
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, Stat, openat, openat2, statat, statvfs,
};
use rustix::io::Errno;

use crate::config::AgentConfig;
use crate::interface::PodRef;

/// How deep a walk goes. Each level holds a descriptor, so that nobody can mislead it by moving folders.
const DEPTH_MAX: usize = 64;

/// How many files of one pod are looked at: some seconds of work.
const FILES_MAX: u64 = 1 << 20;

/// The file system below a folder.
pub(crate) fn observe(folder: &Path) -> io::Result<Disk> {
    let stat = statvfs(folder)?;
    Ok(Disk {
        bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        files: stat.f_files,
        free_files: stat.f_favail,
    })
}

/// What a pod has on disk. What cannot be read counts as nothing: mostly it has just been removed.
pub(crate) fn usage_of(config: &AgentConfig, pod: &PodRef) -> DiskUsage {
    let mut usage = DiskUsage::default();
    let mut walk = UsageScan::default();
    let folder = config.pod_dir(&pod.uid);
    for (name, path) in entries(&folder.join("containers")) {
        // The folder of an instance: `<container>.<attempt>`, and names of containers have no dots.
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

/// What a folder takes with all that is in it.
pub(crate) fn bytes_of(folder: &Path) -> u64 {
    UsageScan::default().bytes_of(folder)
}

/// What is in a folder that only this program changes.
pub(crate) fn entries(folder: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().into_string().ok()?, entry.path())))
}

/// What was found of one pod so far.
#[derive(Default)]
struct UsageScan {
    files: u64,
    gave_up: bool,
    /// Files with several names, which count once.
    linked: HashSet<(u64, u64)>,
}

impl UsageScan {
    /// The bytes that a folder takes with all that is in it.
    fn bytes_of(&mut self, folder: &Path) -> u64 {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let top = openat(CWD, folder, flags, Mode::empty()).and_then(Dir::new);
        let mut open: Vec<Dir> = top.into_iter().collect();
        let mut bytes = 0_u64;
        while let Some(here) = open.last_mut() {
            let Some(Ok(entry)) = here.read() else {
                open.pop();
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
            // What is gone meanwhile takes no room.
            let Ok(stat) = here.fd().and_then(|fd| statat(fd, name, AtFlags::SYMLINK_NOFOLLOW))
            else {
                continue;
            };
            bytes = bytes.saturating_add(self.count(&stat));
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                match enter(here, name) {
                    Ok(_) if open.len() == DEPTH_MAX => self.gave_up = true,
                    Ok(folder) => open.push(folder),
                    Err(_) => {}
                }
            }
        }
        bytes
    }

    fn count(&mut self, stat: &Stat) -> u64 {
        self.files = self.files.saturating_add(1);
        let is_folder = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        if !is_folder && stat.st_nlink > 1 && !self.linked.insert((stat.st_dev, stat.st_ino)) {
            return 0;
        }
        // Blocks of 512 bytes, whatever the file system's are (stat(2)).
        u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512)
    }
}

/// Opens a folder, unless something is mounted on it.
fn enter(above: &Dir, name: &std::ffi::CStr) -> Result<Dir, Errno> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
    Dir::new(openat2(above.fd()?, name, flags, Mode::empty(), resolve)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::{DEPTH_MAX, usage_of};
    use crate::config::AgentConfig;
    use crate::interface::PodRef;
    use crate::mounts::testing::in_own_mounts;

    const MIB: usize = 1 << 20;

    #[test]
    fn bytes_count_on_who_wrote_them_and_each_once() {
        in_own_mounts(|| {
            let dir = tempfile::tempdir().expect("a folder");
            let mut config = AgentConfig::shipped("n".to_owned(), Vec::new(), Vec::new());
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
            // What is elsewhere, or the same once more.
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
