//! How full the file systems on disks are. Each is told once, where it was mounted first: pods have it in many more places.

use std::collections::BTreeSet;

use rustix::fs::{StatVfs, statvfs};

use crate::Exposition;

/// The name behind `node_filesystem_`, and where the value is.
type MetricFamily = (&'static str, fn(&StatVfs) -> u64, &'static str);

const FAMILIES: [MetricFamily; 5] = [
    ("size_bytes", |it| it.f_blocks.saturating_mul(it.f_frsize), "Its size."),
    ("free_bytes", |it| it.f_bfree.saturating_mul(it.f_frsize), "What is not used."),
    ("avail_bytes", |it| it.f_bavail.saturating_mul(it.f_frsize), "The same without its reserve."),
    ("files", |it| it.f_files, "Its inodes."),
    ("files_free", |it| it.f_ffree, "Those that are not used."),
];

pub(super) fn write(page: &mut Exposition, mounts: &str) {
    let (mut devices, mut all) = (BTreeSet::new(), Vec::new());
    for line in mounts.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [device, place, kind, options, ..] = fields[..] else { continue };
        // One behind a network may never answer, and a program behind FUSE names itself as it likes.
        if device.starts_with("/dev/")
            && !kind.starts_with("fuse")
            && devices.insert(device)
            && let Ok(stat) = statvfs(place)
        {
            let labels = [("device", device), ("fstype", kind), ("mountpoint", place)];
            all.push((labels, stat, options.split(',').any(|it| it == "ro")));
        }
    }
    for (name, value, help) in FAMILIES {
        page.gauge(&format!("node_filesystem_{name}"), help);
        for (labels, stat, _) in &all {
            page.count(labels, value(stat));
        }
    }
    page.gauge("node_filesystem_readonly", "Whether nothing can be written to it.");
    for (labels, _, is_read_only) in &all {
        page.count(labels, u64::from(*is_read_only));
    }
}
