//! Driver for `hostPath` and `local` PersistentVolumes.
//!
//! A directory, or the device of a block volume, is bind-mounted. A device in Filesystem mode is mounted and must
//! already be formatted.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use rustix::mount::{UnmountFlags, mount, unmount};

use super::bind_mount::{MountOptions, bind_mount, is_mount_point};
use super::driver::{DriverError, NodeVolume, PublishRequest, VolumeDriver, VolumeLocation};
use crate::data_disks::DataDisks;
use crate::volumes::host_path;

/// The driver name under which hostPath PersistentVolumes are recorded. It cannot collide with CSI driver names, which
/// contain no `~`.
pub(super) const DRIVER: &str = "kubernetes.io~path";

pub(super) struct PathDriver(pub(super) DataDisks);

impl VolumeDriver for PathDriver {
    /// Checks the host path, creating it if its type says so. A block device that is used as a file system is mounted
    /// at the staging path.
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        let path = path_of(volume);
        let staging = &volume.location.staging;
        host_path::check_disk(&self.0, path)
            .map_err(|error| DriverError::new(error.to_string()))?;
        // Only `hostPath` volumes have a type, which may be empty.
        if let Some(kind) = volume.attributes.get("type") {
            host_path::provide(path, kind).map_err(|error| DriverError::new(error.to_string()))?;
        }
        let file_type = path.metadata().map_err(DriverError::from_io("find", path))?.file_type();
        if volume.block && !file_type.is_block_device() {
            return Err(DriverError::new(format!("{} is not a block device", path.display())));
        }
        if volume.block || !file_type.is_block_device() || is_mount_point(staging)? {
            return Ok(());
        }
        let kind = if volume.file_system.is_empty() { "ext4" } else { &volume.file_system };
        let MountOptions { flags, data } = MountOptions::parse(&volume.mount_options)?;
        mount(path, staging, kind, flags, data.as_c_str()).map_err(|error| {
            let path = path.display();
            DriverError::new(format!(
                "cannot mount {path} as {kind} (the device must already be formatted): {error}"
            ))
        })
    }

    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        let staging = volume.location.staging.as_path();
        let from = if is_mount_point(staging)? { staging } else { path_of(volume) };
        bind_mount(from, &to.target, to.read_only)
    }

    fn expand(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        // The capacity is only declared by an administrator, so there is nothing to expand.
        Ok(())
    }

    fn unstage(&self, location: &VolumeLocation) -> Result<(), DriverError> {
        if !is_mount_point(&location.staging)? {
            return Ok(());
        }
        unmount(&location.staging, UnmountFlags::NOFOLLOW)
            .map_err(DriverError::from_io("unmount", &location.staging))
    }
}

fn path_of(volume: &NodeVolume) -> &Path {
    Path::new(volume.attributes.get("path").map_or("", String::as_str))
}
