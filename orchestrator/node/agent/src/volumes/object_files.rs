//! Files from the entries of an object, and the volumes that hold them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use podium_types::k8s::api::core::v1::KeyToPath;

use super::atomic_writer::{self, File, Files};
use super::{PublishedVolume, Request, VolumeError, failed};

/// What is taken of an object.
pub(super) struct Selection<'a> {
    /// The object's name.
    pub(super) name: &'a str,
    /// Which entries under which paths; all of them under their own names if there is nothing here.
    pub(super) items: Option<&'a [KeyToPath]>,
    /// Permission bits of files that have none of their own.
    pub(super) mode: Option<i32>,
    /// What is missing is left out.
    pub(super) optional: bool,
}

impl Selection<'_> {
    /// The files of an object of this kind; `None` stands for one that is not there.
    pub(super) fn files(
        &self,
        kind: &str,
        entries: Option<Vec<(String, Vec<u8>)>>,
    ) -> Result<Files, VolumeError> {
        let name = self.name;
        let Some(entries) = entries else {
            let message = format!("{} \"{name}\" not found", kind.to_lowercase());
            return if self.optional {
                Ok(Files::new())
            } else {
                Err(VolumeError::Missing(message))
            };
        };
        let file = |content, mode| File { content, mode: mode_of(mode) };
        let Some(items) = self.items.filter(|items| !items.is_empty()) else {
            let all = entries.into_iter().map(|(key, content)| (key, file(content, self.mode)));
            return Ok(all.collect());
        };
        let mut files = Files::new();
        for item in items {
            match entries.iter().find(|(key, _)| *key == item.key) {
                Some((_, content)) => {
                    let file = file(content.clone(), item.mode.or(self.mode));
                    files.insert(item.path.clone(), file);
                }
                None if self.optional => {}
                None => {
                    let message =
                        format!("references non-existent {kind} key: {name}/{}", item.key);
                    return Err(VolumeError::Missing(message));
                }
            }
        }
        Ok(files)
    }
}

pub(super) fn mode_of(mode: Option<i32>) -> u32 {
    mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(0o644)
}

/// Makes a folder hold exactly these files, for containers to read.
pub(super) fn publish(
    request: &Request<'_>,
    folder: PathBuf,
    files: &Files,
) -> Result<PublishedVolume, VolumeError> {
    fs::create_dir_all(&folder).map_err(failed("make", &folder))?;
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755))
        .map_err(failed("open", &folder))?;
    atomic_writer::write(&folder, files, request.fs_group())?;
    Ok(PublishedVolume {
        path: folder,
        read_only: true,
        pod_owned: true,
        ..PublishedVolume::default()
    })
}
