//! Access to the node's file systems: the mount table, disk usage and safe directory removal.

pub(crate) mod disk_usage;
pub(crate) mod mounts;
pub(crate) mod remove_dir;
