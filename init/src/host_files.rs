//! The files and directories that add-ons expect on a Linux node, and mount with `hostPath`.
//!
//! The root stays read-only. The image has symlinks into STATE for the directories that add-ons write to, and empty
//! mount points for the files that differ between machines. Podium reads no configuration from those directories.

#[cfg(target_os = "linux")]
mod setup;

#[cfg(target_os = "linux")]
pub use setup::{create, publish};

/// Each of these paths is a symlink to the same path below [`WRITABLE_ROOT`].
pub const WRITABLE: [&str; 16] = [
    "data",
    "etc/cdi",
    "etc/ceph",
    "etc/cni",
    "etc/iscsi",
    "etc/kubernetes",
    "etc/lvm",
    "etc/nvme",
    "etc/udev",
    "home",
    "lib/udev",
    "mnt",
    "opt",
    "srv",
    "usr/libexec",
    "usr/local",
];
/// The directory on STATE that holds the [`WRITABLE`] directories, relative to the root.
pub const WRITABLE_ROOT: &str = "var/host";
