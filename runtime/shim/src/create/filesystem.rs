//! Preparation of a container's filesystem: root, volumes, mount points and working directory.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{fs, io};

use podium_shim_protocol::{ContainerConfig, Failure, FailureKind, Mount, POD_IDS};

use super::ContainerDir;
use crate::confined_root::ConfinedRoot;
use crate::identity::{self, Identity, IdentityError};
use crate::mount_points::{KERNEL_MOUNTS, MountTree, cannot_mount};
use crate::pod::Pod;
use crate::rootfs::{self, RootError};
use crate::staging::{self, StagingError};
use crate::{anonymous_volumes, failure};

/// Prepares a container's file system. Returns its mounts in mount order, with staged sources and resolved
/// destinations, and its user.
pub(super) fn prepare(
    pod: &Pod,
    config: &ContainerConfig,
    folder: &ContainerDir,
) -> Result<(Vec<Mount>, Identity), Failure> {
    let root = folder.root();
    let staged = folder.staged();
    mount_root(pod, config, folder)?;
    let mut identity = identify(pod, config, &root)?;
    let mut tree = MountTree::new(&root, &pod.shm).map_err(failed("open", &root))?;

    let mut pending = Vec::new();
    let anonymous = as_pod_root(pod, || anonymous_volumes::select(config, &tree))?;
    for (number, path) in anonymous.iter().enumerate() {
        let source = Path::new(&config.anonymous_volume_dir).join(number.to_string());
        let content: PathBuf = root.iter().chain(path.iter().skip(1)).collect();
        anonymous_volumes::copy(&content, &source)
            .map_err(failed("copy the image's VOLUME", path))?;
        let mount = Mount { source: text(&source), destination: text(path), ..Mount::default() };
        // The copy has the node's IDs already, like the upper layer.
        pending.push((mount, None));
    }
    pending.extend(config.mounts.iter().map(|mount| (mount.clone(), pod.users.as_ref())));
    // Outer mounts before inner ones, and otherwise in the order of the spec, as containerd sorts them.
    pending[anonymous.len()..]
        .sort_by_key(|(mount, _)| Path::new(&mount.destination).iter().count());

    let mut mounts = Vec::with_capacity(pending.len());
    for (number, (mount, users)) in pending.into_iter().enumerate() {
        let refused =
            |kind, error: &dyn Error| failure::with_context(kind, &cannot_mount(&mount), error);
        let point = staged.join(number.to_string());
        let content = staging::stage(&mount, &point, users)
            .map_err(|error| refused(staging_kind(&error), &error))?;
        let destination = as_pod_root(pod, || tree.add(&mount.destination, content))?
            .map_err(|error| refused(FailureKind::System, &error))?;
        mounts.push(Mount { source: text(&point), destination, ..mount });
    }

    let working_dir = Path::new(&config.working_dir);
    as_pod_root(pod, || tree.create_directory(working_dir))?
        .map_err(failed("create workingDir", working_dir))?;
    // Pods with an arbitrary user ID mount a passwd file that has it.
    if let Some(home) =
        tree.read("/etc/passwd").and_then(|passwd| identity::home(&passwd, identity.uid))
    {
        identity.home = home;
    }
    Ok((mounts, identity))
}

fn mount_root(pod: &Pod, config: &ContainerConfig, folder: &ContainerDir) -> Result<(), Failure> {
    let (root, staged) = (folder.root(), folder.staged());
    for directory in [&root, &staged] {
        fs::create_dir_all(directory).map_err(failed("create", directory))?;
    }
    if let owner @ Some(_) = pod.config.first_host_id {
        // The upper directory is the container's `/`.
        let upper = Path::new(&config.upper_dir);
        std::os::unix::fs::chown(upper, owner, owner)
            .map_err(failed("change the owner of", upper))?;
    }
    let layers = staging::layers(&config.layers, &staged.join("root"), pod.users.as_ref())
        .map_err(|error| failure::of(staging_kind(&error), &error))?;
    rootfs::mount(&layers, Some(config), &root).map_err(|error| match error {
        RootError::Io { .. } => failure::of(FailureKind::System, &error),
        RootError::NoLayers | RootError::TooManyLayers(_) => {
            failure::of(FailureKind::InvalidConfig, &error)
        }
    })?;
    // libcontainer populates `/dev` by path before it changes the root, so a symlink there would lead it into the
    // node's files.
    for name in KERNEL_MOUNTS {
        let path = root.join(name.trim_start_matches('/'));
        if fs::symlink_metadata(&path).is_ok_and(|found| !found.is_dir()) {
            fs::remove_file(&path).map_err(failed("replace the image's", Path::new(name)))?;
        }
    }
    Ok(())
}

/// Resolves the container's user and groups, and checks that they fit into the pod's user namespace.
fn identify(pod: &Pod, config: &ContainerConfig, root: &Path) -> Result<Identity, Failure> {
    let image = ConfinedRoot::open(root).map_err(failed("open", root))?;
    let identity = identity::decide(&image, &config.run_as).map_err(|error| {
        let kind = match error {
            IdentityError::NoUser(_) | IdentityError::NoGroup(_) | IdentityError::Reserved => {
                FailureKind::InvalidConfig
            }
            IdentityError::Root => FailureKind::WouldRunAsRoot,
            IdentityError::Io(_) => FailureKind::System,
        };
        failure::of(kind, &error)
    })?;
    let mut ids = identity.groups.iter().chain(std::iter::once(&identity.uid));
    if let Some(id) = ids.find(|id| pod.users.is_some() && **id >= POD_IDS) {
        let message = format!(
            "a pod with hostUsers: false must use user and group IDs below {POD_IDS}, but uses {id}"
        );
        return Err(failure::new(FailureKind::InvalidConfig, message));
    }
    Ok(identity)
}

/// Runs `create` so that new files belong to the pod's root user.
fn as_pod_root<T>(pod: &Pod, create: impl FnOnce() -> T) -> Result<T, Failure> {
    let Some(users) = &pod.users else { return Ok(create()) };
    users.as_root(create).map_err(|error| {
        failure::with_context(FailureKind::System, "cannot switch to the pod's root user", &error)
    })
}

fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| {
        failure::with_context(FailureKind::System, &format!("cannot {action} {path:?}"), &error)
    }
}

fn staging_kind(error: &StagingError) -> FailureKind {
    match error {
        StagingError::Io { .. } | StagingError::Layers(_) => FailureKind::System,
        StagingError::NoSource(..)
        | StagingError::NotShifted(..)
        | StagingError::Outside
        | StagingError::SubPath(_) => FailureKind::InvalidConfig,
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
