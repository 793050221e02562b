//! Usage metrics for disk-backed filesystems. Each is reported once, at its first mount point, because pods mount it in
//! many more places.

use std::collections::BTreeSet;

use rustix::fs::{StatVfs, statvfs};

use crate::Exposition;

/// A file system metric: its name without the prefix `node_filesystem_`, a function that reads its value, and its help
/// text.
type MetricFamily = (&'static str, fn(&StatVfs) -> u64, &'static str);

const FAMILIES: [MetricFamily; 5] = [
    ("size_bytes", |stat| stat.f_blocks.saturating_mul(stat.f_frsize), "Filesystem size in bytes."),
    ("free_bytes", |stat| stat.f_bfree.saturating_mul(stat.f_frsize), "Free space in bytes."),
    (
        "avail_bytes",
        |stat| stat.f_bavail.saturating_mul(stat.f_frsize),
        "Free space in bytes, excluding reserved blocks.",
    ),
    ("files", |stat| stat.f_files, "Total inodes."),
    ("files_free", |stat| stat.f_ffree, "Free inodes."),
];

/// Writes `node_filesystem_*` for each block device in `mounts`, the content of `/proc/self/mounts`, at its first mount
/// point.
pub(super) fn write(exposition: &mut Exposition, mounts: &str) {
    let mut devices = BTreeSet::new();
    let mut file_systems = Vec::new();
    for line in mounts.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [device, mount_point, kind, options, ..] = fields[..] else { continue };
        // Skip network filesystems, which may hang, and FUSE, which can use any device name.
        if device.starts_with("/dev/")
            && !kind.starts_with("fuse")
            && devices.insert(device)
            && let Ok(stat) = statvfs(mount_point)
        {
            let labels = [("device", device), ("fstype", kind), ("mountpoint", mount_point)];
            file_systems.push((labels, stat, options.split(',').any(|option| option == "ro")));
        }
    }
    for (name, value, help) in FAMILIES {
        exposition.gauge(&format!("node_filesystem_{name}"), help);
        for (labels, stat, _) in &file_systems {
            exposition.count(labels, value(stat));
        }
    }
    exposition.gauge("node_filesystem_readonly", "1 if the filesystem is read-only.");
    for (labels, _, is_read_only) in &file_systems {
        exposition.count(labels, u64::from(*is_read_only));
    }
}
