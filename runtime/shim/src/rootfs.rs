//! A container's root filesystem: overlayfs over the image's layers, mounted in the shim's own mount namespace, so that
//! it disappears with the pod however that ends.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use podium_shim_protocol::ContainerConfig;
use rustix::fs::CWD;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, UnmountFlags,
    fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, unmount,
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
    #[error("the image has {0} layers, which is too many for a kernel older than Linux 6.8")]
    TooManyLayers(usize),
}

fn io_error<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> RootError {
    let path = path.to_owned();
    move |error| RootError::Io { action, path, source: error.into() }
}

/// Mounts layers, top first, at the empty directory `root`. The mount is the writable root of the container `writer`,
/// or else read-only.
///
/// `volatile` leaves out syncing, since what a container writes outside its volumes never outlives it.
pub(crate) fn mount(
    layers: &[PathBuf],
    writer: Option<&ContainerConfig>,
    root: &Path,
) -> Result<(), RootError> {
    if layers.is_empty() {
        return Err(RootError::NoLayers);
    }
    let writable = writer.map(|config| WritableLayer {
        upper: Path::new(&config.upper_dir),
        work: Path::new(&config.work_dir),
    });
    if can_append_layers(&rustix::system::uname().release().to_string_lossy()) {
        mount_layer_by_layer(layers, writable, root)
    } else {
        mount_with_option_string(layers, writable, root)
    }
}

#[derive(Clone, Copy)]
struct WritableLayer<'a> {
    upper: &'a Path,
    work: &'a Path,
}

/// Whether this kernel has the overlayfs option `lowerdir+`. The image's kernel has it; the host of a native machine
/// may not.
fn can_append_layers(release: &str) -> bool {
    let mut numbers = release
        .split(|character: char| !character.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    numbers.next().zip(numbers.next()) >= Some((6, 8))
}

/// Mounts the overlay with mount(2), whose options are limited to a page. Directories are named by file descriptor, so
/// that about 200 fit and none needs escaping.
fn mount_with_option_string(
    layers: &[PathBuf],
    writable: Option<WritableLayer<'_>>,
    root: &Path,
) -> Result<(), RootError> {
    let mut directories = Vec::new();
    let mut open = |path: &Path| {
        let directory = File::open(path).map_err(io_error("use the directory", path))?;
        let name = format!("/proc/self/fd/{}", directory.as_raw_fd());
        directories.push(directory);
        Ok(name)
    };
    let names = layers.iter().map(|layer| open(layer)).collect::<Result<Vec<_>, RootError>>()?;
    let mut options = format!("lowerdir={}", names.join(":"));
    let mut flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    if let Some(WritableLayer { upper, work }) = writable {
        options = format!("{options},upperdir={},workdir={},volatile", open(upper)?, open(work)?);
        flags = MountFlags::empty();
    }
    // The kernel would truncate the options without an error.
    if options.len() >= rustix::param::page_size() {
        return Err(RootError::TooManyLayers(layers.len()));
    }
    let options = CString::new(options).map_err(io_error("list the layers of", root))?;
    rustix::mount::mount("overlay", root, "overlay", flags, options.as_c_str())
        .map_err(io_error("mount the overlay at", root))
}

/// Mounts the overlay with the new mount API, which takes each layer as a separate option.
fn mount_layer_by_layer(
    layers: &[PathBuf],
    writable: Option<WritableLayer<'_>>,
    root: &Path,
) -> Result<(), RootError> {
    let overlay = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)
        .map_err(io_error("open overlayfs for", root))?;
    fsconfig_set_string(&overlay, "source", "overlay")
        .map_err(io_error("name the overlay of", root))?;
    for layer in layers {
        fsconfig_set_string(&overlay, "lowerdir+", layer)
            .map_err(io_error("add the layer", layer))?;
    }
    let mut flags = MountAttrFlags::empty();
    if let Some(WritableLayer { upper, work }) = writable {
        for (option, folder) in [("upperdir", upper), ("workdir", work)] {
            fsconfig_set_string(&overlay, option, folder)
                .map_err(io_error("use the directory", folder))?;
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

/// Makes a container's overlay directories reusable after its creation failed. This is needed because overlayfs marks
/// the work directory of a volatile mount as unusable.
pub(crate) fn reset_work_dir(config: &ContainerConfig) {
    let _ = fs::remove_dir_all(Path::new(&config.work_dir).join("work/incompat"));
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};
    use rustix::mount::{MountPropagationFlags, mount_change};

    use super::*;

    #[test]
    fn layers_are_appended_from_linux_6_8() {
        assert!(["6.8.0-41-generic", "6.12+deb13", "7.0"].into_iter().all(can_append_layers));
        assert!(!["6.1.0-40-amd64", "6.7.12", ""].into_iter().any(can_append_layers));
    }

    #[test]
    fn option_string_mounts_layers_in_order_and_is_never_truncated() {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let create = |name: &str| {
            let directory = scratch.path().join(name);
            fs::create_dir(&directory).unwrap();
            directory
        };
        let layers: Vec<_> = (0..500).map(|index| create(&format!("a,b:{index}"))).collect();
        for (index, layer) in layers.iter().enumerate() {
            fs::write(layer.join("index"), index.to_string()).unwrap();
            fs::write(layer.join(index.to_string()), "").unwrap();
        }
        let [upper, work, root] = ["upper", "work", "root"].map(create);

        let writable = WritableLayer { upper: &upper, work: &work };
        mount_with_option_string(&layers[..200], Some(writable), &root).unwrap();
        assert_eq!(fs::read_to_string(root.join("index")).unwrap(), "0");
        assert_eq!(fs::read_dir(&root).unwrap().count(), 201);
        fs::write(root.join("new"), "").unwrap();
        assert!(upper.join("new").exists());
        unmount_root(&root);

        mount_with_option_string(&layers[..2], None, &root).unwrap();
        assert_eq!(
            fs::write(root.join("new"), "").unwrap_err().kind(),
            io::ErrorKind::ReadOnlyFilesystem
        );
        unmount_root(&root);

        let refused = mount_with_option_string(&layers, None, &root);
        assert!(matches!(refused, Err(RootError::TooManyLayers(500))), "{refused:?}");
    }
}
