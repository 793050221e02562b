//! File system unmounting at shutdown. Local file systems get as long as they need; network file systems have a
//! timeout.
//!
//! A call that waits for an unreachable server cannot be interrupted, so it runs in a thread that is abandoned on
//! timeout.

use std::fs;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use podium_init::config::Storage;
use podium_init::hardware::is_iscsi_over_tcp;
use podium_init::replicated_volumes::ARRAY;
use rustix::mount::{MountFlags, UnmountFlags, mount_remount, unmount};

use crate::console::warn;
use crate::disk::state::MOUNT_POINT;

/// Timeout for network file systems. Pods have closed their files, so little remains to flush to a healthy server.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Type prefixes of network and FUSE file systems.
const REMOTE: [&str; 5] = ["nfs", "ceph", "cifs", "smb", "fuse"];

/// A mount under `/var`.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    target: String,
    remote: bool,
}

/// Unmounts file systems in reverse mount order, and syncs those that are still busy.
pub(super) fn close() {
    with_timeout(super::replicated_volumes::stop_nfs_servers);
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let is_lun = |number: &str| is_iscsi_over_tcp(&Path::new("/sys/dev/block").join(number));
    let (remote, local): (Vec<_>, Vec<_>) = mounts(&table, is_lun).partition(|mount| mount.remote);
    if !remote.is_empty() {
        with_timeout(move || {
            for mount in remote {
                let _ = unmount(&mount.target, UnmountFlags::FORCE | UnmountFlags::DETACH);
            }
        });
    }
    with_timeout(super::replicated_volumes::take_down);
    for Mount { target, .. } in local {
        // A volume's file is open through a detached mount, which would keep its disk active after the unmount.
        if is_disk(&target) {
            super::replicated_volumes::remove_unused_devices();
        }
        if unmount(&target, UnmountFlags::empty()).is_ok() {
            continue;
        }
        if let Ok(folder) = fs::File::open(&target) {
            let _ = rustix::fs::syncfs(folder);
        }
        if target == MOUNT_POINT {
            let _ = mount_remount(&target, MountFlags::RDONLY, c"");
            let _ = unmount(&target, UnmountFlags::DETACH);
        }
    }
    // sync also covers detached file systems, which may still be waiting for their servers.
    with_timeout(sync);
}

/// Whether a mount point is that of STATE or of a data disk.
fn is_disk(target: &str) -> bool {
    target == MOUNT_POINT || Path::new(target).parent() == Some(Path::new(Storage::FOLDER))
}

/// Flushes all file systems, unless that would include those of a native machine's host.
pub(super) fn sync() {
    if !podium_init::native::is_native() {
        rustix::fs::sync();
    }
}

/// Parses a proc_pid_mountinfo(5) table, newest mount first. `is_lun` tells whether a device number
/// (`major:minor`) belongs to an iSCSI LUN.
fn mounts(table: &str, is_lun: impl Fn(&str) -> bool) -> impl Iterator<Item = Mount> {
    table.lines().rev().filter_map(move |line| {
        let (mount_fields, source_fields) = line.split_once(" - ")?;
        let target =
            mount_fields.split(' ').nth(4).filter(|target| target.starts_with(MOUNT_POINT))?;
        let is_on = |device: &str| source_fields.contains(&format!(" /dev/{device}"));
        let remote = REMOTE.iter().any(|prefix| source_fields.starts_with(prefix))
            || is_on("rbd")
            || is_on(ARRAY)
            || mount_fields.split(' ').nth(2).is_some_and(&is_lun);
        Some(Mount { target: target.replace("\\040", " "), remote })
    })
}

fn with_timeout(work: impl FnOnce() + Send + 'static) {
    let (done, waiting) = mpsc::channel();
    let worker = thread::Builder::new().spawn(move || {
        work();
        let _ = done.send(());
    });
    if worker.is_err() || waiting.recv_timeout(REMOTE_TIMEOUT).is_err() {
        warn("timed out waiting for a network file system; continuing the shutdown");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_classified_as_remote_or_local() {
        let table = "1 0 0:2 / / rw - rootfs rootfs rw\n\
            2 1 254:2 / /var rw shared:1 - ext4 /dev/vda2 rw\n\
            3 2 0:50 / /var/a\\040b rw - nfs4 10.0.0.1:/x rw\n\
            4 2 252:0 / /var/c rw - ext4 /dev/rbd0 rw\n\
            5 2 8:16 / /var/d rw - ext4 /dev/sdb rw\n";
        let found: Vec<_> =
            mounts(table, |number| number == "8:16").map(|it| (it.target, it.remote)).collect();
        let expected = [("/var/d", true), ("/var/c", true), ("/var/a b", true), ("/var", false)];
        assert_eq!(found, expected.map(|(target, remote)| (target.to_owned(), remote)));
    }
}
