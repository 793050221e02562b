//! Lists the volumes on a machine's disks, whether or not the cluster knows them.

use std::{fs, io};

use super::Disks;
use crate::DiskError;
use crate::disk::Purpose;
use crate::error::failed;

/// The file of a local volume or of a replica.
#[derive(Debug)]
pub struct ListedVolume {
    pub name: String,
    pub is_replica: bool,
    pub is_block: bool,
    pub bytes: u64,
}

impl Disks {
    /// Leaves out snapshots and unfinished files.
    pub fn list_volumes(&self) -> Result<Vec<ListedVolume>, DiskError> {
        let mut volumes = Vec::new();
        for disk in self.mounted_disks() {
            let entries = match fs::read_dir(&disk.folder) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entries => entries.map_err(failed("list", &disk.folder))?,
            };
            for entry in entries {
                let path = entry.map_err(failed("list", &disk.folder))?.path();
                let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
                let Some(file) = disk.find(&name)? else { continue };
                if file.path == path && file.kind.purpose != Purpose::Snapshot {
                    volumes.push(ListedVolume {
                        name,
                        is_replica: file.kind.purpose == Purpose::Replica,
                        is_block: file.kind.block,
                        bytes: file.bytes,
                    });
                }
            }
        }
        Ok(volumes)
    }
}
