//! Persistent volume manager state, in two files per volume.
//!
//! A [`Record`] is written to disk before each operation and survives reboots: it lists what must be undone.
//! [`MountProgress`] is written to tmpfs afterwards and, like mounts, is lost on reboot: it lists what need not be
//! repeated.
//!
//! The encoding is not self-describing. Never change a released variant of [`VersionedRecord`]; add a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_shim_protocol::record;
use podium_std_ext::format_chain;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::driver::{DriverError, VolumeLocation};
use crate::config::AgentConfig;

/// The identity of a volume. Several PersistentVolumes may refer to the same volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct VolumeId {
    pub(super) driver: String,
    pub(super) handle: String,
}

/// Write-ahead record of the operations that may have been performed on a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: VolumeId,
    /// The PersistentVolume's name, or the name in the pod for an inline volume.
    pub(super) name: String,
    /// The volume's name in the Node's `volumesInUse`, if listed.
    pub(super) listed_as: Option<String>,
    /// The staging path, if this kind of volume is staged.
    pub(super) staging: Option<PathBuf>,
    pub(super) block: bool,
    /// True once staging has been requested from the driver.
    pub(super) staged: bool,
    /// The pods for which publishing has been requested, keyed by UID.
    pub(super) users: BTreeMap<String, PodMount>,
}

/// One pod's mount of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PodMount {
    pub(super) target: PathBuf,
    pub(super) read_only: bool,
    /// The volume's names in the pod spec.
    pub(super) names: Vec<String>,
}

/// The mount operations that have been completed for a volume since boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MountProgress {
    pub(super) staged: bool,
    /// The UIDs of the pods to which the volume has been published.
    pub(super) published: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
enum VersionedRecord {
    V1(Record),
}

impl Record {
    pub(super) fn location(&self) -> VolumeLocation {
        VolumeLocation {
            handle: self.id.handle.clone(),
            staging: self.staging.clone().unwrap_or_default(),
        }
    }
}

/// Returns the SHA-256 of the text in hex, which is a safe file name for any text.
pub(super) fn digest(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// The volume records on disk.
pub(super) struct Scan {
    pub(super) records: Vec<(Record, MountProgress)>,
    /// False if a record could not be read.
    pub(super) is_complete: bool,
}

/// Storage for volume records. All methods block.
#[derive(Clone)]
pub(super) struct Records {
    disk: PathBuf,
    memory: PathBuf,
}

impl Records {
    pub(super) fn new(config: &AgentConfig) -> Self {
        Self {
            disk: config.state_dir.with_file_name("claims"),
            memory: config.run_dir.with_file_name("open-claims"),
        }
    }

    /// Reads all volume records, skipping corrupt ones.
    pub(super) fn scan(&self) -> Scan {
        let files = match fs::read_dir(&self.disk) {
            Ok(files) => files.map(|file| Ok(file?.path())).collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => vec![Err(error)],
        };
        let mut scan = Scan { records: Vec::new(), is_complete: true };
        for file in files {
            match file.and_then(|path| self.read(&path)) {
                Ok(found) => scan.records.extend(found),
                Err(error) => {
                    tracing::error!(error = format_chain(&error), "cannot read a volume record");
                    scan.is_complete = false;
                }
            }
        }
        scan
    }

    /// Reads the record of one volume. Returns `None` only if there is none.
    pub(super) fn find(&self, id: &VolumeId) -> Result<Option<Record>, DriverError> {
        let found = self.read(&self.disk.join(file_name(id))).map_err(|error| {
            let cause = format_chain(&error);
            DriverError::new(format!("cannot read the record of volume {}: {cause}", id.handle))
        })?;
        Ok(found.map(|(record, _)| record))
    }

    fn read(&self, path: &Path) -> io::Result<Option<(Record, MountProgress)>> {
        // Files with an extension are incomplete writes.
        let Some(name) = path.file_name().filter(|_| path.extension().is_none()) else {
            return Ok(None);
        };
        let stored = record::read(path).map_err(io::Error::other)?;
        let progress = record::read(&self.memory.join(name)).ok().flatten().unwrap_or_default();
        Ok(stored.map(|VersionedRecord::V1(known)| (known, progress)))
    }

    pub(super) fn write(&self, known: Record) -> Result<(), DriverError> {
        write(&self.disk, &file_name(&known.id), &VersionedRecord::V1(known))
    }

    pub(super) fn write_progress(
        &self,
        id: &VolumeId,
        done: &MountProgress,
    ) -> Result<(), DriverError> {
        write(&self.memory, &file_name(id), done)
    }

    /// Deletes the records of a volume that has been torn down.
    pub(super) fn delete(&self, id: &VolumeId) -> Result<(), DriverError> {
        for file in [&self.memory, &self.disk].map(|folder| folder.join(file_name(id))) {
            match fs::remove_file(&file) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(DriverError::from_io("remove", &file))?,
            }
        }
        Ok(())
    }
}

fn file_name(id: &VolumeId) -> String {
    digest(&format!("{}^{}", id.driver, id.handle))
}

fn write(folder: &Path, name: &str, value: &impl Serialize) -> Result<(), DriverError> {
    fs::create_dir_all(folder).map_err(DriverError::from_io("create", folder))?;
    record::write(&folder.join(name), value).map_err(|error| DriverError::new(format_chain(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v1_volume_record_stays_readable_and_corrupt_one_is_skipped() {
        // Frozen: these bytes were written by the first version and must decode in every later one.
        let bytes =
            b"\x01\x00\x00\x01d\x01h\x02pv\x01\x01n\x01\x02/s\x00\x01\x01\x01u\x02/t\x01\x01\x01v";
        let dir = tempfile::tempdir().expect("a folder");
        let records = Records { disk: dir.path().to_owned(), memory: dir.path().join("none") };
        let file = dir.path().join(digest("d^h"));
        fs::write(&file, bytes).expect("a record");
        fs::write(dir.path().join("other"), b"\x01\x00torn").expect("damage");
        let scan = records.scan();
        assert!(!scan.is_complete);
        let [(known, done)] = <[_; 1]>::try_from(scan.records).expect("one volume");
        let user = PodMount { target: "/t".into(), read_only: true, names: vec!["v".to_owned()] };
        assert_eq!(
            (known.users.get("u"), known.staged, done),
            (Some(&user), true, MountProgress::default())
        );
        records.write(known).expect("a record");
        assert_eq!(fs::read(file).expect("a record"), bytes);
    }

    #[test]
    fn claim_record_format_matches_its_fixtures() {
        podium_formats::Format::new("claim-record", 1)
            .postcard::<VersionedRecord>("record")
            .postcard::<MountProgress>("progress")
            .check();
    }
}
