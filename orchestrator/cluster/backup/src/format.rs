//! What a backup consists of. All of it is postcard, and frozen: another shape is another variant of `VersionedManifest`.
//!
//! ```text
//!   root ──► pages of the state ──► chunks of records, in the order of their keys
//!     └────► pages of each volume ──► chunks of a MiB at their offsets; where there is none, there are zeroes
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::BackupError;
use crate::key::hex;

/// Of a volume: large enough for a request to be worth its round trip, and small enough for a few changes to cost little.
pub const CHUNK_BYTES: usize = 1 << 20;
/// No object is larger. The largest is the root of a cluster with a hundred thousand volumes.
pub const OBJECT_BYTES_MAX: usize = 32 << 20;
/// In front of the names of roots.
pub(crate) const ROOTS: &str = "backups/";
/// In front of those of pages and chunks.
pub(crate) const CHUNKS: &str = "chunks/";

/// Names a page or a chunk by its contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContentId(pub(crate) [u8; 32]);

impl ContentId {
    pub(crate) fn name(&self) -> String {
        format!("{CHUNKS}{}", hex(&self.0))
    }

    /// `None` for what somebody else has put among the chunks.
    pub(crate) fn of(name: &str) -> Option<Self> {
        let digits = name.strip_prefix(CHUNKS)?;
        let mut id = Self([0; 32]);
        for (at, byte) in id.0.iter_mut().enumerate() {
            *byte = u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()?;
        }
        (id.name() == name).then_some(id)
    }
}

/// Keys of the store, and their values.
pub type Records = Vec<(String, Bytes)>;
/// Chunks, each with its offset in a volume.
pub(crate) type ChunkIndex = Vec<(u64, ContentId)>;

/// One backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupManifest {
    /// When the state was read, in seconds since 1970.
    pub taken: i64,
    /// Of the store, then.
    pub revision: u64,
    /// What the machine config must say where it is restored, by the names of its fields.
    pub settings: BTreeMap<String, String>,
    /// How many records the state has.
    pub records: u64,
    /// Its pages.
    pub state: Vec<ContentId>,
    /// Those whose bytes it has.
    pub volumes: Vec<Volume>,
    /// Those that could not be read this time, and why. One may be among the volumes all the same, as of an earlier backup.
    pub failed: Vec<(String, String)>,
}

/// The bytes of one volume, or of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The name of its Allotment or ReplicatedVolume.
    pub handle: String,
    /// Where it was used.
    pub node: String,
    /// The disk that it has to lie on; empty for any.
    pub disk: String,
    /// It has no file system.
    pub block: bool,
    /// What it is to the cluster.
    pub sort: VolumeKind,
    /// How large it is.
    pub bytes: u64,
    /// When it was read, in seconds since 1970.
    pub taken: i64,
    /// How many chunks it has.
    pub chunks: u64,
    /// Its pages.
    pub pages: Vec<ContentId>,
}

/// What a [`Volume`] is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeKind {
    /// A volume of `local`.
    #[default]
    Local,
    /// A snapshot that somebody has taken.
    Snapshot,
    /// A volume of `replicated`.
    Replicated,
}

/// A root, as it is sealed.
#[derive(Serialize, Deserialize)]
pub(crate) enum VersionedManifest {
    First(BackupManifest),
}

impl BackupManifest {
    /// `20270301T030000Z-4711`. Of two, the one with the higher revision is the later, whatever the clocks have said.
    #[must_use]
    pub fn name(&self) -> String {
        let taken = Timestamp::from_second(self.taken).unwrap_or_default();
        format!("{}-{}", taken.strftime("%Y%m%dT%H%M%SZ"), self.revision)
    }
}

/// The revision in the name of a backup; `None` if it is no such name.
pub(crate) fn revision_of(name: &str) -> Option<u64> {
    let (time, revision) = name.split_once('-')?;
    time.bytes().all(|it| it.is_ascii_alphanumeric()).then(|| revision.parse().ok())?
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("all lists here know their lengths")
}

/// Of what the key has vouched for.
pub(crate) fn decode<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, BackupError> {
    postcard::from_bytes(bytes).map_err(|_| BackupError::Unknown(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_format_matches_its_fixtures() {
        podium_formats::Format::new("backup", 1)
            .bytes("archive-magic", crate::archive::BEGINNING)
            .postcard::<VersionedManifest>("root")
            .postcard::<ChunkIndex>("page")
            .postcard::<Records>("records")
            .check();
    }
}
