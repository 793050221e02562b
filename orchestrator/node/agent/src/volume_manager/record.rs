//! What a volume holds of this node, in two files that have its name.
//!
//! A [`Record`] is on disk before what it says is so, and outlives the boot: it is what must be undone. [`MountProgress`] is in memory, is written
//! afterwards, and ends with the boot as mounts do: it is what need not be done again.
//!
//! The encoding does not describe itself: a variant of [`VersionedRecord`] is frozen once it has shipped, and a change is a new variant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use podium_shim_protocol::record;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::driver::{DriverError, VolumeLocation};
use crate::config::AgentConfig;
use crate::disk_usage;
use crate::sandbox::describe;

/// Which volume. Several PersistentVolumes may mean the same.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct VolumeId {
    pub(super) driver: String,
    pub(super) handle: String,
}

/// What may have been done for a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: VolumeId,
    /// Of its PersistentVolume, or in the pod that names it directly.
    pub(super) name: String,
    /// Under which the Node lists it as in use, if it does.
    pub(super) listed_as: Option<String>,
    /// Where it is staged, if it is of those that are.
    pub(super) staging: Option<PathBuf>,
    pub(super) block: bool,
    /// Its driver has been asked to stage it.
    pub(super) staged: bool,
    /// By uid, the pods for which it has been asked to publish it.
    pub(super) users: BTreeMap<String, PodMount>,
}

/// What one pod has of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PodMount {
    pub(super) target: PathBuf,
    pub(super) read_only: bool,
    /// The pod's own names for it.
    pub(super) names: Vec<String>,
}

/// What has been done in this boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MountProgress {
    pub(super) staged: bool,
    /// Uids.
    pub(super) published: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
enum VersionedRecord {
    V1(Record),
}

impl Record {
    pub(super) fn place(&self) -> VolumeLocation {
        VolumeLocation {
            handle: self.id.handle.clone(),
            staging: self.staging.clone().unwrap_or_default(),
        }
    }
}

/// SHA-256 in hexadecimal digits: a name for a file, whatever the text is.
pub(super) fn digest(text: &str) -> String {
    Sha256::digest(text).iter().fold(String::new(), |mut digits, byte| {
        // Writing to a string does not fail.
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}

/// Where the files are. All of it blocks.
#[derive(Clone)]
pub(super) struct Records {
    disk: PathBuf,
    memory: PathBuf,
}

impl Records {
    pub(super) fn of(config: &AgentConfig) -> Self {
        Self {
            disk: config.state_dir.with_file_name("claims"),
            memory: config.run_dir.with_file_name("open-claims"),
        }
    }

    /// Every volume that is on record. A damaged record costs only itself.
    pub(super) fn scan(&self) -> Vec<(Record, MountProgress)> {
        // What has an extension was not written to its end.
        let whole = disk_usage::entries(&self.disk).filter(|(_, path)| path.extension().is_none());
        let read = |(name, path): (String, PathBuf)| {
            let stored = record::read(&path).inspect_err(|error| {
                tracing::error!(%error, "the record of a volume cannot be used");
            });
            let VersionedRecord::V1(known) = stored.ok()??;
            Some((known, record::read(&self.memory.join(name)).ok().flatten().unwrap_or_default()))
        };
        whole.filter_map(read).collect()
    }

    pub(super) fn write(&self, known: Record) -> Result<(), DriverError> {
        write(&self.disk, &file_name(&known.id), &VersionedRecord::V1(known))
    }

    pub(super) fn write_done(
        &self,
        id: &VolumeId,
        done: &MountProgress,
    ) -> Result<(), DriverError> {
        write(&self.memory, &file_name(id), done)
    }

    /// Nothing is left of the volume.
    pub(super) fn delete(&self, id: &VolumeId) -> Result<(), DriverError> {
        for file in [&self.memory, &self.disk].map(|folder| folder.join(file_name(id))) {
            match fs::remove_file(&file) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(DriverError::of("remove", &file))?,
            }
        }
        Ok(())
    }
}

fn file_name(id: &VolumeId) -> String {
    digest(&format!("{}^{}", id.driver, id.handle))
}

fn write(folder: &Path, name: &str, value: &impl Serialize) -> Result<(), DriverError> {
    fs::create_dir_all(folder).map_err(DriverError::of("make", folder))?;
    record::write(&folder.join(name), value).map_err(|error| DriverError(describe(&error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_form_of_the_record_is_read_for_ever_and_a_damaged_one_costs_only_itself() {
        // Frozen: these bytes were written by the first version and must decode in every later one.
        let bytes =
            b"\x01\x00\x00\x01d\x01h\x02pv\x01\x01n\x01\x02/s\x00\x01\x01\x01u\x02/t\x01\x01\x01v";
        let dir = tempfile::tempdir().expect("a folder");
        let records = Records { disk: dir.path().to_owned(), memory: dir.path().join("none") };
        let file = dir.path().join(digest("d^h"));
        fs::write(&file, bytes).expect("a record");
        fs::write(dir.path().join("other"), b"\x01\x00torn").expect("damage");
        let [(known, done)] = <[_; 1]>::try_from(records.scan()).expect("one volume");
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
