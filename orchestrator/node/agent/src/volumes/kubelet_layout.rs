//! Shows each pod's volumes where the kubelet keeps them, in `<kubelet>/pods/<uid>`. Backup agents and other add-ons look
//! for them there.
//!
//! Local volumes are bind mounts, so their files stay where every release expects them. Nothing here is ever removed
//! recursively.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use podium_types::k8s::api::core::v1::{Pod, Volume};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};

use super::{PublishedVolumes, VolumeError, failed};
use crate::config::AgentConfig;
use crate::filesystem::disk_usage::entries;

/// The directory of each of the kubelet's plugins for local volumes, and whether a volume is of its type.
type Plugin = (&'static str, fn(&Volume) -> bool);

const PLUGINS: [Plugin; 5] = [
    ("volumes/kubernetes.io~configmap", |volume| volume.config_map.is_some()),
    ("volumes/kubernetes.io~downward-api", |volume| volume.downward_api.is_some()),
    ("volumes/kubernetes.io~empty-dir", |volume| volume.empty_dir.is_some()),
    ("volumes/kubernetes.io~projected", |volume| volume.projected.is_some()),
    ("volumes/kubernetes.io~secret", |volume| volume.secret.is_some()),
];
const DEVICES: &str = "volumeDevices/kubernetes.io~csi";
/// Keeps the volume manager from removing the directory of a pod that has no mounts.
const MARKER: &str = "plugins";

pub(crate) fn locate(config: &AgentConfig, uid: &str) -> PathBuf {
    config.kubelet_dir.join("pods").join(uid)
}

/// Creates a pod's directory, with a mount for each local volume and a link for each block volume.
pub(crate) fn create(
    directory: &Path,
    pod: &Pod,
    published: &PublishedVolumes,
) -> Result<(), VolumeError> {
    fs::create_dir_all(directory.join(MARKER)).map_err(failed("create", directory))?;
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let Some(source) = published.get(&volume.name) else { continue };
        if let Some((plugin, _)) = PLUGINS.iter().find(|(_, serves)| serves(volume)) {
            let target = directory.join(plugin).join(&volume.name);
            bind(&source.path, &target).map_err(failed("mount a volume on", &target))?;
        } else if source.block
            // The device is published as `<PersistentVolume>/<uid>`.
            && let Some(name) = source.path.parent().and_then(Path::file_name)
        {
            let link = directory.join(DEVICES).join(name);
            fs::create_dir_all(directory.join(DEVICES)).map_err(failed("create", directory))?;
            ignore(ErrorKind::AlreadyExists, std::os::unix::fs::symlink(&source.path, &link))
                .map_err(failed("create", &link))?;
        }
    }
    Ok(())
}

/// Undoes [`create`]. A directory stays if it has anything else, such as the mount of a claim.
pub(crate) fn remove(directory: &Path) -> Result<(), VolumeError> {
    for (_, link) in entries(&directory.join(DEVICES)) {
        let _is_no_link = fs::remove_file(link);
    }
    for (plugin, _) in PLUGINS {
        for (_, target) in entries(&directory.join(plugin)) {
            ignore(ErrorKind::NotFound, unbind(&target)).map_err(failed("unmount", &target))?;
            let _has_files = fs::remove_dir(target);
        }
    }
    let created = PLUGINS.map(|(plugin, _)| plugin).into_iter().chain([
        DEVICES,
        "volumeDevices",
        "volumes",
        MARKER,
        "",
    ]);
    for name in created {
        let _has_more = fs::remove_dir(directory.join(name));
    }
    Ok(())
}

/// Removes the directories of pods that were deleted while the machine ran a release without this layout.
pub(crate) fn remove_orphans(config: &AgentConfig) {
    for (uid, directory) in entries(&locate(config, "")) {
        if !config.pod_dir(&uid).exists()
            && let Err(error) = remove(&directory)
        {
            tracing::warn!(
                error = error.to_string(),
                "cannot remove the kubelet directory of a deleted pod"
            );
        }
    }
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    if !is_mount_root(target)? {
        mount_bind(source, target)?;
    }
    Ok(())
}

fn unbind(target: &Path) -> io::Result<()> {
    while is_mount_root(target)? {
        // Otherwise, the unmounts below it would propagate to the volume itself.
        mount_change(target, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Unlike a search of the mount table, this takes constant time.
fn is_mount_root(path: &Path) -> io::Result<bool> {
    let status = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
    Ok(status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

fn ignore(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::PublishedVolume;
    use super::*;
    use crate::filesystem::mounts::testing::in_mount_namespace;

    #[test]
    fn volumes_appear_at_the_kubelet_paths_and_keep_their_files_at_removal() {
        in_mount_namespace(|| {
            let top = tempfile::tempdir().unwrap();
            let [directory, scratch, device] =
                ["pods/uid", "scratch", "publish/pv-1/uid"].map(|name| top.path().join(name));
            fs::create_dir(&scratch).unwrap();
            fs::write(scratch.join("file"), "kept").unwrap();
            let volumes = json!([{"name": "scratch", "emptyDir": {}}, {"name": "raw", "persistentVolumeClaim": {"claimName": "raw"}}]);
            let pod =
                serde_json::from_value(json!({"spec": {"containers": [], "volumes": volumes}}))
                    .unwrap();
            let published = PublishedVolumes::from([
                (
                    "scratch".to_owned(),
                    PublishedVolume { path: scratch.clone(), ..PublishedVolume::default() },
                ),
                (
                    "raw".to_owned(),
                    PublishedVolume {
                        path: device.clone(),
                        block: true,
                        ..PublishedVolume::default()
                    },
                ),
            ]);
            for _ in 0..2 {
                create(&directory, &pod, &published).unwrap();
            }
            assert_eq!(
                fs::read(directory.join("volumes/kubernetes.io~empty-dir/scratch/file")).unwrap(),
                b"kept"
            );
            assert_eq!(
                fs::read_link(directory.join("volumeDevices/kubernetes.io~csi/pv-1")).unwrap(),
                device
            );
            for _ in 0..2 {
                remove(&directory).unwrap();
            }
            assert!(!directory.exists() && scratch.join("file").exists());
        });
    }
}
