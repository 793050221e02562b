//! `emptyDir` volumes: scratch space on the node's disk, on a tmpfs or in huge pages, deleted with the pod.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use podium_types::k8s::api::core::v1::{EmptyDirVolumeSource, Volume};
use podium_types::quantity::Quantity;
use rustix::mount::MountFlags;

use super::driver::Driver;
use super::local::FileSystem;
use super::{LocalVolume, PublishedVolume, Request, VolumeError, failed};
use crate::container;
use crate::node::huge_pages;

/// The mode of an emptyDir: any user in any of the pod's containers may write.
const MODE: u32 = 0o777;
/// The setgid bit: new files inherit the directory's group.
const SET_GROUP: u32 = 0o2000;
/// The sticky bit, which the kubelet leaves set on a new tmpfs.
const STICKY: u32 = 0o1000;

pub(super) struct EmptyDirDriver;

impl Driver for EmptyDirDriver {
    fn name(&self) -> &'static str {
        "emptyDir"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.empty_dir.is_some()
    }

    fn prepare(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<(), VolumeError> {
        let source = Request::source(request.volume.empty_dir.as_ref())?;
        match source.medium.as_deref().unwrap_or_default() {
            "" => create_volume_dir(&local.on_disk(), request.fs_group()),
            "Memory" => {
                let size = memory_size(source, request).map(|size| format!("size={size}"));
                mount_in_memory("tmpfs", size, request, local)
            }
            medium if medium.starts_with("HugePages") => {
                let size = huge_pages::page_size(request.pod, medium)?;
                mount_in_memory("hugetlbfs", Some(format!("pagesize={size}")), request, local)
            }
            other => Err(VolumeError::Invalid(format!("emptyDir medium {other} is not supported"))),
        }
    }

    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let source = Request::source(request.volume.empty_dir.as_ref())?;
        let in_memory = source.medium.as_deref().is_some_and(|medium| !medium.is_empty());
        let path: PathBuf = if in_memory { local.in_memory() } else { local.on_disk() };
        Ok(PublishedVolume { path, pod_owned: true, ..PublishedVolume::default() })
    }

    fn clean_up(&self, local: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        local.remove(&local.on_disk())?;
        local.remove(&local.in_memory())
    }
}

/// Creates the directory unless it exists. An existing one is left as it is, because containers may change its owner
/// and mode.
fn create_volume_dir(path: &Path, group: Option<u32>) -> Result<(), VolumeError> {
    if path.is_dir() {
        return Ok(());
    }
    // Prepare under a temporary name and rename. Volume names contain no dots, so the name cannot collide.
    let new = path.with_extension("new");
    fs::create_dir_all(&new).map_err(failed("create", &new))?;
    if let Some(group) = group {
        std::os::unix::fs::chown(&new, None, Some(group))
            .map_err(failed("change the group of", &new))?;
    }
    fs::set_permissions(&new, fs::Permissions::from_mode(mode(group)))
        .map_err(failed("open", &new))?;
    fs::rename(&new, path).map_err(failed("name", path))
}

/// Mounts a memory-backed emptyDir. `kind` is `tmpfs` or `hugetlbfs`.
fn mount_in_memory(
    kind: &'static str,
    size_option: Option<String>,
    request: &Request<'_>,
    local: &mut LocalVolume<'_>,
) -> Result<(), VolumeError> {
    let group = request.fs_group();
    let sticky = if kind == "tmpfs" { STICKY } else { 0 };
    let mut options = format!("mode={:o}", mode(group) | sticky);
    if let Some(group) = group {
        options.push_str(&format!(",gid={group}"));
    }
    if let Some(size) = size_option {
        options.push_str(&format!(",{size}"));
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    let file_system = FileSystem { kind, source: kind, flags, options: &options };
    local.mount(&local.in_memory(), &file_system)
}

/// The tmpfs size: the lowest of `sizeLimit`, the pod's memory limit and allocatable memory. If none is known, the
/// kernel uses half of the machine's memory.
fn memory_size(source: &EmptyDirVolumeSource, request: &Request<'_>) -> Option<u64> {
    let limit = source.size_limit.as_ref().and_then(|limit| Quantity::parse(&limit.0).ok());
    let limit = limit.and_then(|limit| u64::try_from(limit.value()).ok());
    let (_, allocatable) = request.field_inputs.allocatable;
    let bounds = [limit, container::memory_limit(request.pod), u64::try_from(allocatable).ok()];
    bounds.into_iter().flatten().filter(|bound| *bound > 0).min()
}

fn mode(group: Option<u32>) -> u32 {
    if group.is_some() { MODE | SET_GROUP } else { MODE }
}
