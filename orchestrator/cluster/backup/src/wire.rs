//! What is said about backups: by the command line to a voter's API, by a voter to a machine, and by a worker to who has its ticket.
//!
//! Postcard, so the order of variants and fields is the format. Between machines it goes in frames.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::Records;
use crate::key::hex;

/// In front of the paths below, which are for administrators.
pub const PATH: &str = "/podium/v1/backup/";
/// GET: `{"fingerprint": …}`, null if there is none, and `"restoreHold": true` if the version enforces it. PUT: the text of a key.
pub const KEY: &str = "key";
/// GET: a new backup, as an [archive](crate::archive).
pub const ARCHIVE: &str = "archive";
/// GET: the [`RestoreProgress`] in JSON, or null. POST: a [`RestoreRequest`].
pub const RESTORE: &str = "restore";
/// POST: [`VolumeChunk`]s in frames, for the [`VolumeDelivery`] that the parameter [`ABOUT`] has in JSON.
pub const VOLUME: &str = "restore/volume";
/// POST: [`Records`] of objects, for the backup that [`ABOUT`] names.
pub const RECORDS: &str = "restore/records";
/// POST: the [`Records`] of the cluster's identity, by which the restore of the backup that [`ABOUT`] names is done.
pub const END: &str = "restore/end";
/// The one parameter of the query.
pub const ABOUT: &str = "about";

/// On the Allotments of snapshots that are taken for a backup: the name of the voter that has ordered them. Empty on
/// those that a restore makes. No backup has either.
pub const LABEL: &str = "podium.dev/backup-by";
/// On a claim: with the value `false`, its volume is left out.
pub const ANNOTATION: &str = "podium.dev/backup";

/// Where a worker that has a copy gives it, as an [archive](crate::archive), to who first says the [ticket](crate::Key::ticket).
pub const COPY_PORT: u16 = 6447;
/// No frame is larger than a chunk of records, or the list of those of a store of some GiB.
pub const FRAME_BYTES: usize = 4 << 20;

/// SHA-256, by which a worker tells apart what it cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest([u8; 32]);

impl Digest {
    /// Of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// As the name of a file.
    #[must_use]
    pub fn name(&self) -> String {
        hex(&self.0)
    }
}

/// What a voter wants of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineRequest {
    /// A snapshot: [`MachineResponse::Size`], and its [`VolumeChunk`]s.
    Give(String),
    /// To make a file: [`MachineResponse::Done`] if it is there, or [`MachineResponse::Go`], the [`VolumeChunk`]s, and then.
    Take(File),
    /// To keep this copy of the state in place of the last: [`MachineResponse::Wanted`], those entries, and [`MachineResponse::Done`].
    Keep(WorkerCopy),
}

/// What the machine says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineResponse {
    /// It is on the disk.
    Done,
    /// Why not.
    Refused(String),
    /// It is ready for the pieces.
    Go,
    /// How large the snapshot is.
    Size(u64),
    /// The places in [`WorkerCopy::entries`] of those that it does not have.
    Wanted(Vec<u32>),
}

/// Of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChunk {
    /// Bytes at an offset; none where they are zeroes.
    Bytes(u64, Bytes),
    /// That was all. Without it, nothing has come.
    End,
    /// Why the rest cannot be read.
    Failed(String),
}

/// The file of a volume or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// That of its Allotment.
    pub name: String,
    /// How large it is.
    pub bytes: u64,
    /// It has no file system.
    pub block: bool,
    /// It is only read.
    pub snapshot: bool,
    /// Where it has to lie; empty for anywhere.
    pub disk: String,
}

/// A backup of the state, as a worker knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCopy {
    /// Of the ticket: a worker that is stolen does not even get the copies of others.
    pub ticket: Digest,
    /// Of the entries of its archive, in their order.
    pub entries: Vec<Digest>,
}

/// A file, and where a restore puts it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDelivery {
    /// The name of the backup.
    pub backup: String,
    /// Who gets it.
    pub machine: String,
    /// What.
    pub file: File,
}

/// What a cluster has to know before it is given up for a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The name of the backup.
    pub backup: String,
    /// Where revisions go on.
    pub revision: u64,
    /// As in its root.
    pub settings: BTreeMap<String, String>,
    /// As in [`RestoreProgress`].
    pub places: BTreeMap<String, String>,
    /// What will come at the end.
    pub identity: Records,
}

/// How far a restore is. It is JSON in the store, and its fields only grow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// The name of the backup.
    pub backup: String,
    /// Which machine gets the volumes of each that there was.
    pub places: BTreeMap<String, String>,
    /// How far.
    pub phase: Phase,
}

/// Of a restore. Controllers run before the first, and after the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The objects that the cluster was made with go.
    Clearing,
    /// Volumes and objects come.
    Filling,
    /// It is the cluster of the backup.
    Done,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_transfer_format_matches_its_fixtures() {
        podium_formats::Format::new("backup-transfer", 1)
            .postcard::<MachineRequest>("request")
            .postcard::<MachineResponse>("response")
            .postcard::<VolumeChunk>("piece")
            .postcard::<RestoreRequest>("restore-start")
            .json::<VolumeDelivery>("delivery")
            .json::<RestoreProgress>("restore-state")
            .check();
    }
}
