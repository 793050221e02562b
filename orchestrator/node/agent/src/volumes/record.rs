//! The on-disk list of a pod's local volumes and mounts, `<state>/<uid>/volumes.record`. Each is recorded before it is
//! created, so that it can be cleaned up after a crash.
//!
//! Written atomically and durably. The encoding is not self-describing: never change a released variant of
//! [`VersionedRecord`]; add a new one.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_shim_protocol::record::{self, RecordError};
use serde::{Deserialize, Serialize};

use super::{VolumeError, failed};
use crate::filesystem::mounts::Mount;

const NAME: &str = "volumes.record";

#[derive(Serialize, Deserialize)]
enum VersionedRecord {
    V1(BTreeMap<String, VolumeRecord>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct VolumeRecord {
    /// The driver's name.
    driver: String,
    /// The volume's mounts, in mount order. Each is recorded before it is created, so some may not exist.
    mounts: Vec<Mount>,
}

/// The records of one pod's volumes.
pub(super) struct VolumeRecords {
    file: PathBuf,
    volumes: BTreeMap<String, VolumeRecord>,
}

impl VolumeRecords {
    /// Loads the records. A corrupt file counts as empty, so existing mounts are treated as not the agent's and are
    /// left alone.
    pub(super) fn open(pod_dir: &Path) -> Self {
        let file = pod_dir.join(NAME);
        let stored = record::read(&file).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read the pod's volume record");
            None
        });
        let volumes = stored.map(|VersionedRecord::V1(volumes)| volumes).unwrap_or_default();
        Self { file, volumes }
    }

    /// Every volume with the name of its driver.
    pub(super) fn drivers(&self) -> Vec<(String, String)> {
        self.volumes.iter().map(|(name, known)| (name.clone(), known.driver.clone())).collect()
    }

    /// The recorded mounts of a volume.
    pub(super) fn mounts(&self, volume: &str) -> &[Mount] {
        self.volumes.get(volume).map(|known| known.mounts.as_slice()).unwrap_or_default()
    }

    /// Records volumes and their driver names.
    pub(super) fn add<'a>(
        &mut self,
        volumes: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<(), VolumeError> {
        let known = self.volumes.len();
        for (name, driver) in volumes {
            let new = || VolumeRecord { driver: driver.to_owned(), mounts: Vec::new() };
            self.volumes.entry(name.to_owned()).or_insert_with(new);
        }
        if self.volumes.len() == known { Ok(()) } else { self.write() }
    }

    /// Records a mount before it is created.
    pub(super) fn add_mount(&mut self, volume: &str, mount: &Mount) -> Result<(), VolumeError> {
        let Some(known) = self.volumes.get_mut(volume) else {
            return Err(VolumeError::Invalid(format!(
                "volume {volume} is missing from the pod's volume record"
            )));
        };
        if known.mounts.contains(mount) {
            return Ok(());
        }
        known.mounts.push(mount.clone());
        self.write()
    }

    /// Deletes the record after all volumes are torn down.
    pub(super) fn delete(self) -> Result<(), VolumeError> {
        match fs::remove_file(&self.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(failed("remove", &self.file)),
        }
    }

    fn write(&self) -> Result<(), VolumeError> {
        let folder = self.file.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(folder).map_err(failed("create", folder))?;
        let written = record::write(&self.file, &VersionedRecord::V1(self.volumes.clone()));
        written.map_err(|error| match error {
            RecordError::Io { action, path, source } => VolumeError::Io { action, path, source },
            RecordError::Damaged { .. } => VolumeError::Invalid(error.to_string()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v1_mount_record_stays_readable() {
        // Frozen: these bytes were written by the first version and must decode in every later one.
        let bytes = b"\x01\x00\x00\x01\x05cache\x08emptyDir\x01\x02/v\x05tmpfs\x05tmpfs";
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join("volumes.record"), bytes).expect("a record");
        let records = VolumeRecords::open(dir.path());
        assert_eq!(records.drivers(), [("cache".to_owned(), "emptyDir".to_owned())]);
        let mount = records.mounts("cache").first().expect("a mount");
        assert_eq!(mount.path.to_str(), Some("/v"));
        assert_eq!((mount.file_system.as_str(), mount.source.as_str()), ("tmpfs", "tmpfs"));
        records.write().expect("a record");
        assert_eq!(fs::read(dir.path().join("volumes.record")).expect("a record"), bytes);
    }

    #[test]
    fn corrupt_mount_record_reads_as_empty_and_is_replaced() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join("volumes.record"), b"\x01\x00torn").expect("damage");
        let mut records = VolumeRecords::open(dir.path());
        assert!(records.drivers().is_empty());
        records.add([("v", "secret")].into_iter()).expect("a record");
        assert_eq!(VolumeRecords::open(dir.path()).drivers().len(), 1);
    }

    #[test]
    fn mount_record_format_matches_its_fixtures() {
        podium_formats::Format::new("mount-record", 1)
            .postcard::<VersionedRecord>("record")
            .check();
    }
}
