//! PersistentVolumes that are a path of the machine: the sources `hostPath` and `local`.
//!
//! A folder, or the device of a block volume, is bound as it is. A device that is to be a file system is mounted, and must have one.

use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use rustix::mount::{UnmountFlags, mount, unmount};

use super::bind_mount::{MountOptions, bind_mount, is_mount_point};
use super::driver::{DriverError, NodeVolume, PublishRequest, VolumeDriver, VolumeLocation};
use crate::volumes::host_path;

/// Its name in records. No driver of others can have it: theirs have no `~`.
pub(super) const DRIVER: &str = "kubernetes.io~path";

pub(super) struct PathDriver;

impl VolumeDriver for PathDriver {
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        let (path, staging) = (path_of(volume), &volume.place.staging);
        // Only a hostPath has a type, if an empty one.
        if let Some(kind) = volume.attributes.get("type") {
            host_path::provide(path, kind).map_err(|error| DriverError(error.to_string()))?;
        }
        let found = path.metadata().map_err(DriverError::of("find", path))?.file_type();
        if volume.block && !found.is_block_device() {
            return Err(DriverError(format!("{} is no block device", path.display())));
        }
        if volume.block || !found.is_block_device() || is_mount_point(staging)? {
            return Ok(());
        }
        let kind = if volume.file_system.is_empty() { "ext4" } else { &volume.file_system };
        let MountOptions { flags, data } = MountOptions::parse(&volume.mount_options)?;
        mount(path, staging, kind, flags, data.as_c_str()).map_err(|error| {
            let path = path.display();
            DriverError(format!(
                "cannot mount {path} as {kind}, and it is not formatted here: {error}"
            ))
        })
    }

    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        let staging = volume.place.staging.as_path();
        let from = if is_mount_point(staging)? { staging } else { path_of(volume) };
        bind_mount(from, &to.target, to.read_only)
    }

    fn grow(&self, _: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        // Its capacity is what an administrator says.
        Ok(())
    }

    fn unstage(&self, place: &VolumeLocation) -> Result<(), DriverError> {
        if !is_mount_point(&place.staging)? {
            return Ok(());
        }
        unmount(&place.staging, UnmountFlags::NOFOLLOW)
            .map_err(DriverError::of("unmount", &place.staging))
    }
}

fn path_of(volume: &NodeVolume) -> &Path {
    Path::new(volume.attributes.get("path").map_or("", String::as_str))
}
