//! Backup data format. The postcard encoding must not change: a new layout needs a new variant of `VersionedManifest`.
//! A [`Provenance`] follows the manifest in the root. Readers ignore trailing bytes, so earlier releases can still
//! restore and prune such a backup.
//!
//! A backup is a tree. Its root references index pages, which list the chunks that hold the data. In the loose layout,
//! each of them is an object. Buckets have the [packed](crate::packed) layout instead.
//!
//! ```text
//!   root ──► index pages of the state ──► chunks of records, in key order
//!     └────► index pages of each volume ──► 1 MiB chunks at their offsets; gaps read as zeroes
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;
use podium_types::object;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::BackupError;
use crate::key::parse_hex;

/// The size of a volume chunk in the loose layout, and of the parts in which machines send volumes.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of a backup object, enough for the manifest of a cluster with 100,000 volumes.
pub const OBJECT_BYTES_MAX: usize = 32 << 20;
/// Key prefix of the records that hold machine configs, by machine name. They exist only in backups, and no restore
/// writes them.
pub const MACHINE_CONFIGS: &str = "/store/machine-configs/";

/// Name prefix of root objects, each of which holds the manifest of one backup.
pub(crate) const ROOTS: &str = "backups/";
/// Name prefix of index pages and chunks.
pub(crate) const CHUNKS: &str = "chunks/";

/// Content address of an index page or chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContentId(pub(crate) [u8; 32]);

impl ContentId {
    pub(crate) fn name(&self) -> String {
        format!("{CHUNKS}{}", hex::encode(self.0))
    }

    /// Parses the ID from an object name. Returns `None` for an unrelated object under the chunk prefix.
    pub(crate) fn from_object_name(name: &str) -> Option<Self> {
        parse_hex(name.strip_prefix(CHUNKS)?).map(Self)
    }
}

/// Key-value pairs of the store.
pub type Records = Vec<(String, Bytes)>;
/// An index page: chunk IDs with their offsets in a volume.
pub(crate) type ChunkIndex = Vec<(u64, ContentId)>;

/// How pages and chunks are stored. The version of the root says which.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Layout {
    #[default]
    Loose,
    Packed,
}

/// The manifest of one backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    /// Unix time in seconds at which the state was read.
    pub taken: i64,
    /// Store revision of the state.
    pub revision: u64,
    /// Machine config values that the restore target must have, by field name.
    pub settings: BTreeMap<String, String>,
    /// Number of records in the state.
    pub records: u64,
    /// IDs of the index pages that list the chunks of the cluster state.
    pub state: Vec<ContentId>,
    /// Volumes whose data is in the backup.
    pub volumes: Vec<Volume>,
    /// Unreadable volumes: the handle, and `CLAIM: CAUSE`. Such a volume may still be included with data from an
    /// earlier backup.
    pub failed: Vec<(String, String)>,
    #[serde(skip)]
    pub layout: Layout,
    /// `None` in the backups of releases up to 0.4.0.
    #[serde(skip)]
    pub provenance: Option<Provenance>,
}

/// The origin of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    pub cluster: ClusterIdentity,
    pub trigger: Trigger,
}

/// The identity of a cluster, which is that of its Namespace `kube-system`. A restored cluster has the original's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub uid: String,
    /// Unix time in seconds.
    pub created: i64,
}

impl ClusterIdentity {
    /// Reads the identity from the Namespace `kube-system`.
    #[must_use]
    pub fn of(system: &Value) -> Option<Self> {
        let created = object::creation_timestamp(system)?.as_second();
        Some(Self { uid: object::uid(system).to_owned(), created })
    }
}

/// The reason for which a backup was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Trigger {
    /// A time of the plan's schedule has passed.
    Scheduled,
    /// A user has asked for the backup.
    Manual,
    /// The plan or the key has changed, or a failed or incomplete backup was repeated outside the schedule.
    Other,
}

/// The backup of one volume or snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Name of the Allotment or ReplicatedVolume.
    pub handle: String,
    /// The node that used the volume.
    pub node: String,
    /// The required disk, or empty for any disk.
    pub disk: String,
    /// Whether this is a raw block volume.
    pub block: bool,
    pub sort: VolumeKind,
    /// The volume's size in bytes.
    pub bytes: u64,
    /// Unix time in seconds at which the volume was read.
    pub taken: i64,
    /// Number of chunks.
    pub chunks: u64,
    /// IDs of the index pages that list the volume's chunks.
    pub pages: Vec<ContentId>,
    #[serde(skip)]
    pub layout: Layout,
}

impl Volume {
    /// The size of the chunks, uncompressed.
    #[must_use]
    pub fn data_bytes(&self) -> u64 {
        let chunk_bytes = match self.layout {
            Layout::Loose => CHUNK_BYTES,
            Layout::Packed => crate::packed::CHUNK_BYTES,
        };
        self.chunks.saturating_mul(chunk_bytes as u64)
    }

    /// Identifies this version of the volume's data.
    #[must_use]
    pub fn version(&self) -> String {
        crate::wire::Digest::of(&encode(&(self.bytes, &self.pages))).name()
    }
}

/// The type of a [`Volume`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeKind {
    /// A volume of the `local` StorageClass.
    #[default]
    Local,
    /// A snapshot taken by a user.
    Snapshot,
    /// A volume of the `replicated` StorageClass.
    Replicated,
}

/// Versioned encoding of the manifest, as stored in a backup's root object.
#[derive(Serialize, Deserialize)]
pub(crate) enum VersionedManifest {
    First(BackupManifest),
    Packed(BackupManifest),
}

impl From<VersionedManifest> for BackupManifest {
    fn from(versioned: VersionedManifest) -> Self {
        match versioned {
            VersionedManifest::First(root) => root,
            VersionedManifest::Packed(mut root) => {
                root.layout = Layout::Packed;
                root.volumes.iter_mut().for_each(|volume| volume.layout = Layout::Packed);
                root
            }
        }
    }
}

impl BackupManifest {
    /// Returns the backup name, such as `20270301T030000Z-4711`. The backups of one cluster are ordered by revision,
    /// regardless of their timestamps.
    #[must_use]
    pub fn name(&self) -> String {
        let taken = Timestamp::from_second(self.taken).unwrap_or_default();
        format!("{}-{}", taken.strftime("%Y%m%dT%H%M%SZ"), self.revision)
    }

    pub(crate) fn list_pages(&self) -> Vec<ContentId> {
        self.state
            .iter()
            .chain(self.volumes.iter().flat_map(|volume| &volume.pages))
            .copied()
            .collect()
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, BackupError> {
        let mut contents = encode(&match self.layout {
            Layout::Loose => VersionedManifest::First(self.clone()),
            Layout::Packed => VersionedManifest::Packed(self.clone()),
        });
        contents.extend(self.provenance.iter().flat_map(encode));
        if contents.len() + 1024 > OBJECT_BYTES_MAX {
            return Err(BackupError::Inconsistent("it has too many volumes".to_owned()));
        }
        Ok(contents)
    }

    /// Decodes the authenticated contents of the root object `name`.
    pub(crate) fn decode(name: &str, contents: &[u8]) -> Result<Self, BackupError> {
        let (versioned, rest) = postcard::take_from_bytes::<VersionedManifest>(contents)
            .map_err(|_| BackupError::Unknown(name.to_owned()))?;
        let provenance = if rest.is_empty() { None } else { Some(decode(name, rest)?) };
        Ok(Self { provenance, ..Self::from(versioned) })
    }
}

/// Parses the revision from a backup name. Returns `None` if the name is invalid.
#[must_use]
pub fn revision_of(name: &str) -> Option<u64> {
    let (time, revision) = name.split_once('-')?;
    if !time.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return None;
    }
    revision.parse().ok()
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("all lists here know their lengths")
}

/// Decodes data that has already been authenticated with the backup key.
pub(crate) fn decode<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, BackupError> {
    postcard::from_bytes(bytes).map_err(|_| BackupError::Unknown(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_format_matches_its_fixtures() {
        podium_formats::Format::new("backup", 3)
            .bytes("archive-magic", crate::archive::MAGIC)
            .postcard::<VersionedManifest>("root")
            .postcard::<Provenance>("provenance")
            .postcard::<ChunkIndex>("page")
            .postcard::<Records>("records")
            .postcard::<crate::packed::page::HashedPage>("packed-page")
            .postcard::<Vec<crate::packed::pack::Slot>>("pack-header")
            .check();
    }

    #[test]
    fn root_with_a_provenance_is_readable_by_earlier_releases() {
        let cluster = ClusterIdentity { uid: "uid".to_owned(), created: 1 };
        let plain = BackupManifest { revision: 7, layout: Layout::Packed, ..Default::default() };
        let provenance = Some(Provenance { cluster, trigger: Trigger::Manual });
        for root in [plain.clone(), BackupManifest { provenance, ..plain.clone() }] {
            let contents = root.encode().unwrap();
            assert_eq!(BackupManifest::decode("root", &contents).unwrap(), root);
            let as_before: VersionedManifest = postcard::from_bytes(&contents).unwrap();
            assert_eq!(BackupManifest::from(as_before), plain);
        }
    }
}
