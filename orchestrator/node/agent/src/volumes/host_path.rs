//! `hostPath` volumes. The file or directory belongs to the node and is never removed.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;

use podium_types::k8s::api::core::v1::Volume;

use super::driver::Driver;
use super::{LocalVolume, PublishedVolume, Request, VolumeError, failed};
use crate::data_disks::DataDisks;

pub(super) struct HostPathDriver(pub(super) DataDisks);

impl Driver for HostPathDriver {
    fn name(&self) -> &'static str {
        "hostPath"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.host_path.is_some()
    }

    fn prepare(&self, request: &Request<'_>, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        let source = Request::source(request.volume.host_path.as_ref())?;
        let (path, kind) = (Path::new(&source.path), source.type_.as_deref().unwrap_or_default());
        check_disk(&self.0, path)?;
        provide(path, kind)
    }

    fn publish(
        &self,
        request: &Request<'_>,
        _: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let source = Request::source(request.volume.host_path.as_ref())?;
        Ok(PublishedVolume { path: source.path.clone().into(), ..PublishedVolume::default() })
    }
}

/// Fails if the path belongs on a data disk that is not mounted.
pub(crate) fn check_disk(disks: &DataDisks, path: &Path) -> Result<(), VolumeError> {
    match disks.find_missing(path) {
        Some(mount_point) => Err(VolumeError::Missing(format!(
            "{} is on the data disk {}, which is not mounted",
            path.display(),
            mount_point.display()
        ))),
        None => Ok(()),
    }
}

/// Ensures that the path exists and matches the hostPath `type`.
pub(crate) fn provide(path: &Path, kind: &str) -> Result<(), VolumeError> {
    create_if_missing(path, kind)?;
    check(path, kind)
}

/// Creates a missing path if the hostPath `type` is empty or requests creation. Other processes may modify the parent,
/// so existing entries are not changed and the path is not resolved again.
fn create_if_missing(path: &Path, kind: &str) -> Result<(), VolumeError> {
    let made = match kind {
        "" | "DirectoryOrCreate" => fs::DirBuilder::new().recursive(true).mode(0o755).create(path),
        "FileOrCreate" => {
            let mut new = fs::OpenOptions::new();
            new.write(true).create_new(true).mode(0o644).open(path).map(drop)
        }
        _ => return Ok(()),
    };
    match made {
        // The file type is checked next.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(failed("create", path)),
    }
}

/// Checks that `path` exists and is of the hostPath type `kind`.
fn check(path: &Path, kind: &str) -> Result<(), VolumeError> {
    let describe_failure =
        |problem: String| format!("hostPath type check failed: {} {problem}", path.display());
    let file_type = fs::metadata(path)
        .map_err(|_| VolumeError::Missing(describe_failure("does not exist".to_owned())))?
        .file_type();
    let is_expected_type = match kind {
        "" => true,
        "Directory" | "DirectoryOrCreate" => file_type.is_dir(),
        "File" | "FileOrCreate" => file_type.is_file(),
        "Socket" => file_type.is_socket(),
        "CharDevice" => file_type.is_char_device(),
        "BlockDevice" => file_type.is_block_device(),
        other => {
            return Err(VolumeError::Invalid(format!("hostPath type {other} is not supported")));
        }
    };
    if is_expected_type {
        Ok(())
    } else {
        Err(VolumeError::Invalid(describe_failure(format!("is not a {kind}"))))
    }
}
