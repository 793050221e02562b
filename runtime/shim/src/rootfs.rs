//! A container's root filesystem: overlayfs over the image's layers, mounted in the shim's own mount namespace, so that it
//! disappears with the pod however that ends.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_shim_protocol::ContainerConfig;
use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, unmount,
};
use thiserror::Error;

/// A failure to mount a root filesystem.
#[derive(Debug, Error)]
pub(crate) enum RootError {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The image has no layers to mount.
    #[error("the container has no layers")]
    NoLayers,
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(rustix::io::Errno) -> RootError {
    let path = path.to_owned();
    move |error| RootError::Io { action, path, source: error.into() }
}

/// Mounts layers, top first, at the empty directory `root`. The mount is the writable root of the container `writer`, or else read-only.
///
/// Layers are added one by one (`lowerdir+`, Linux 6.8): a single option string is limited to a page, which some forty layers fill.
/// `volatile` leaves out syncing, since what a container writes outside its volumes never outlives it.
pub(crate) fn mount(
    layers: &[PathBuf],
    writer: Option<&ContainerConfig>,
    root: &Path,
) -> Result<(), RootError> {
    if layers.is_empty() {
        return Err(RootError::NoLayers);
    }
    let overlay = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)
        .map_err(io_error("open overlayfs for", root))?;
    fsconfig_set_string(&overlay, "source", "overlay")
        .map_err(io_error("name the overlay of", root))?;
    for layer in layers {
        fsconfig_set_string(&overlay, "lowerdir+", layer)
            .map_err(io_error("add the layer", layer))?;
    }
    let mut flags = MountAttrFlags::empty();
    if let Some(config) = writer {
        for (option, folder) in [("upperdir", &config.upper_dir), ("workdir", &config.work_dir)] {
            fsconfig_set_string(&overlay, option, folder.as_str())
                .map_err(io_error("use the directory", Path::new(folder)))?;
        }
        fsconfig_set_flag(&overlay, "volatile")
            .map_err(io_error("set volatile on the overlay of", root))?;
    } else {
        flags = MountAttrFlags::MOUNT_ATTR_RDONLY
            | MountAttrFlags::MOUNT_ATTR_NOSUID
            | MountAttrFlags::MOUNT_ATTR_NODEV;
    }
    fsconfig_create(&overlay).map_err(io_error("create the overlay of", root))?;
    let mount = fsmount(&overlay, FsMountFlags::FSMOUNT_CLOEXEC, flags)
        .map_err(io_error("create a mount for the overlay of", root))?;
    move_mount(&mount, "", CWD, root, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(io_error("mount the overlay at", root))
}

/// Unmounts the root if it is mounted.
pub(crate) fn unmount_root(root: &Path) {
    let _ = unmount(root, UnmountFlags::DETACH);
}

/// Makes a container's overlay directories reusable after its creation failed. This is needed because overlayfs marks the work directory of
/// a volatile mount as unusable.
pub(crate) fn let_reuse(config: &ContainerConfig) {
    let _ = fs::remove_dir_all(Path::new(&config.work_dir).join("work/incompat"));
}
