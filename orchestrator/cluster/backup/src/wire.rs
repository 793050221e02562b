//! Messages of the backup protocols: between the CLI and the API server, between a voter (control-plane machine) and
//! other machines, and for downloading the backup copy that a worker holds.
//!
//! Messages use postcard, so the order of variants and fields is part of the format. Between machines they are sent in
//! frames.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::Records;

/// Prefix of the backup API paths, which are for administrators.
pub const PATH: &str = "/podium/v1/backup/";
/// GET returns `{"fingerprint": …}` (null without a key), plus `"restoreHold": true` if this version enforces the hold.
/// PUT sets the key from its text form. `"partialRestore": true` says that this version has [`PARTIAL_VOLUME`] and
/// paused namespaces. `"resumableRestore": true` says that all machines have [`PROBE`] and [`Resume`].
pub const KEY: &str = "key";
/// The values of [`ABOUT`] with which setting the key starts no backup, or starts one even if the key is unchanged.
pub const BACK_UP_LATER: &str = "later";
pub const BACK_UP_NOW: &str = "now";
/// GET: a new backup, as an [archive](crate::archive).
pub const ARCHIVE: &str = "archive";
/// GET: the [`RestoreProgress`] in JSON, or null. POST: a [`RestoreRequest`].
pub const RESTORE: &str = "restore";
/// POST: fails if the [`RestoreRequest`] would be refused, and changes nothing. `"checkedRestore": true` says that this
/// version has it, and accepts MachineConfigPatches as [`RECORDS`].
pub const CHECK: &str = "restore/check";
/// POST: framed [`VolumeChunk`]s for the [`VolumeDelivery`] given as JSON in the [`ABOUT`] parameter.
pub const VOLUME: &str = "restore/volume";
/// POST: like [`VOLUME`], for a partial restore into a running cluster.
pub const PARTIAL_VOLUME: &str = "partial/volume";
/// POST: a list of [`FileVersion`]s for the machine that [`ABOUT`] names. Returns its [`DiskStatus`] in JSON.
pub const PROBE: &str = "restore/probe";
/// POST: copies and verifies the [`VolumeMove`] given as JSON in the [`ABOUT`] parameter. Returns one [`MoveEvent`] in
/// JSON per line. Needs Podium 0.5.0 on the machines.
pub const MOVE: &str = "move";
/// POST: [`Records`] of objects, for the backup that [`ABOUT`] names.
pub const RECORDS: &str = "restore/records";
/// POST: the [`Records`] of the cluster's identity. Completes the restore of the backup that [`ABOUT`] names.
pub const END: &str = "restore/end";
/// The name of the backup API's only query parameter.
pub const ABOUT: &str = "about";

/// Label on the Allotments (storage allocations) of backup snapshots. Its value is the requesting voter's name, or
/// empty for a snapshot created by a restore. Backups exclude all labelled snapshots.
pub const LABEL: &str = "podium.dev/backup-by";

/// Port on which a worker serves its copy of the state backup as an [archive](crate::archive) to clients that first
/// send the [access token](crate::Key::download_token).
pub const COPY_PORT: u16 = 6447;
/// Maximum frame size: enough for a chunk of store records, or for the list of all chunks of a store of several GiB.
pub const FRAME_BYTES: usize = 4 << 20;

/// A digest. One of SHA-256 lets a worker identify entries that it cannot decrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Digest([u8; 32]);

impl Digest {
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Returns the digest in hex, for use as a file name.
    #[must_use]
    pub fn name(&self) -> String {
        hex::encode(self.0)
    }
}

/// Computes the [`Digest`] of a volume's contents. Chunks of zeroes do not count, because a copy may leave them out.
#[derive(Default)]
pub struct VolumeHasher(blake3::Hasher);

impl VolumeHasher {
    pub fn add(&mut self, offset: u64, data: &[u8]) {
        if !is_zero(data) {
            self.0.update(&offset.to_le_bytes()).update(data);
        }
    }

    #[must_use]
    pub fn finish(mut self, volume_bytes: u64) -> Digest {
        Digest(self.0.update(&volume_bytes.to_le_bytes()).finalize().into())
    }
}

/// A backup or restore request from a voter (control-plane machine) to another machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineRequest {
    /// Read a snapshot. The machine sends [`MachineResponse::Size`] and then the [`VolumeChunk`]s.
    Give(String),
    /// Create a volume file. If it already exists, the machine sends [`MachineResponse::Done`]. Otherwise it first
    /// sends [`MachineResponse::Go`] and receives the [`VolumeChunk`]s.
    Take(File),
    /// Replace the stored state backup. The machine sends [`MachineResponse::Wanted`], receives those entries and sends
    /// [`MachineResponse::Done`].
    Keep(WorkerCopy),
    /// Capture these volumes at one instant, for the lifetime of the session. The machine repeats
    /// [`MachineResponse::Go`] while it works, sends [`MachineResponse::Done`], and then sends each volume as for
    /// [`Self::Give`]. Needs Podium 0.4.0.
    Capture(Vec<String>),
    /// The machine sends [`MachineResponse::Status`]. Needs Podium 0.4.0.
    Probe(Vec<FileVersion>),
    /// Like [`Self::Take`], but an interrupted transfer can be continued. Needs Podium 0.4.0.
    Resume(File, Resume),
    /// Like [`Self::Give`], for a volume that is not in use, from this offset on. Needs Podium 0.5.0.
    Read(String, u64),
    /// Hash the contents of a volume that is not in use. The machine repeats [`MachineResponse::Size`] with the offset
    /// that it has reached, and then sends [`MachineResponse::Hash`]. Needs Podium 0.5.0.
    Hash(String),
    /// Like [`Self::Capture`], at the same instant as other machines. The machine awaits a [`CaptureCommand`] after
    /// each of [`MachineResponse::Prepared`], [`MachineResponse::Held`] and [`MachineResponse::Done`]. Needs Podium
    /// 0.5.0.
    CaptureTogether(Vec<String>),
}

/// A voter's command during a [`MachineRequest::CaptureTogether`]. It follows the same response from all machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaptureCommand {
    Hold,
    Release,
    /// Send the volumes. The machines get this one after another.
    Send,
}

/// A machine's response to a voter's backup or restore request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineResponse {
    /// The data is on disk.
    Done,
    /// The request failed for this reason.
    Refused(String),
    /// The machine is ready to receive data.
    Go,
    /// Snapshot size in bytes.
    Size(u64),
    /// Indices into [`WorkerCopy::entries`] of the entries that the machine lacks.
    Wanted(Vec<u32>),
    Status(DiskStatus),
    /// Another transfer, or a pod, still has the file.
    Busy,
    Hash(Digest),
    /// The machine can hold its volumes' writes quickly.
    Prepared,
    /// No write to the volumes completes.
    Held,
}

/// One message of a volume data stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChunk {
    /// Data at an offset. Empty for an all-zero chunk.
    Bytes(u64, Bytes),
    /// End of the stream. A transfer without it is discarded.
    End,
    /// A read error that aborts the stream.
    Failed(String),
    /// Sync the data, and record that a transfer may continue from this cursor.
    Checkpoint(u64),
}

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(data: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    data.chunks(ZEROES.len()).all(|block| ZEROES.starts_with(block))
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub name: String,
    /// The volume's [version](crate::format::Volume::version).
    pub version: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskStatus {
    /// The exact space for volumes on each disk, including that of interrupted transfers.
    pub free_bytes: BTreeMap<String, u64>,
    /// In the order of the request.
    pub files: Vec<FileStatus>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileStatus {
    Absent,
    /// The cursor of the last checkpoint.
    Partial(u64),
    Complete,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    pub version: String,
    /// Where the data starts. The machine must have all that precedes it.
    pub cursor: u64,
    /// Whether the file is the first replica of a replicated volume.
    pub replica: bool,
}

/// The file of a volume or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Name of the Allotment, the object that allocates the volume's storage.
    pub name: String,
    /// The file's size in bytes.
    pub bytes: u64,
    /// Whether this is a raw block volume.
    pub block: bool,
    /// Whether this is a read-only snapshot.
    pub snapshot: bool,
    /// The required disk, or empty for any disk.
    pub disk: String,
}

/// The index of a state backup held by a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCopy {
    /// Digest of the download access token. The token itself is not stored, so that a stolen worker cannot download
    /// other workers' copies.
    pub ticket: Digest,
    /// Digests of the archive entries, in order.
    pub entries: Vec<Digest>,
}

/// A volume file to restore and its target machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDelivery {
    /// The name of the backup.
    pub backup: String,
    /// The target machine.
    pub machine: String,
    pub file: File,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<Resume>,
}

/// A request to copy a volume that is not in use into a new file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The name of the source's Allotment or ReplicatedVolume.
    pub source: String,
    /// The target machine.
    pub machine: String,
    pub file: File,
    /// Whether the file is the first replica of a replicated volume.
    pub replica: bool,
}

/// The progress or the result of a [`VolumeMove`]. Repeating the request continues it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveEvent {
    /// The copy has reached this offset.
    Copying(u64),
    /// The comparison has reached this offset.
    Verifying(u64),
    /// The file has the source's present contents, and survives a power loss.
    Verified,
    /// The file is complete, but has other contents.
    Differs,
    /// A machine or the source is unavailable, for this reason.
    Interrupted(String),
    Failed(String),
}

/// A request to start a restore, which the cluster validates before it is cleared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The name of the backup.
    pub backup: String,
    /// The revision at which the store resumes.
    pub revision: u64,
    /// Required machine config values, from the backup's manifest.
    pub settings: BTreeMap<String, String>,
    /// Volume placement, as in [`RestoreProgress`].
    pub places: BTreeMap<String, String>,
    /// The identity records that the final step will write.
    pub identity: Records,
}

/// Progress of a restore. It is stored as JSON, so fields may only be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// The name of the backup.
    pub backup: String,
    /// Maps each old machine to the machine that receives its volumes.
    pub places: BTreeMap<String, String>,
    pub phase: Phase,
}

/// Phase of a restore. Controllers are paused until the restore is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The new cluster's initial objects are being deleted.
    Clearing,
    /// Volumes and objects are being written.
    Filling,
    /// The restore is complete, and the cluster has the backup's identity (CAs and keys).
    Done,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_hash_depends_on_data_offsets_and_size_but_not_on_zeroes() {
        let hash = |chunks: &[(u64, &[u8])], bytes| {
            let mut hasher = VolumeHasher::default();
            chunks.iter().for_each(|(offset, data)| hasher.add(*offset, data));
            hasher.finish(bytes)
        };
        let original = hash(&[(0, b"ab")], 8);
        assert_eq!(hash(&[(0, b"ab"), (2, &[0, 0]), (4, &[])], 8), original);
        for other in [hash(&[(0, b"ac")], 8), hash(&[(2, b"ab")], 8), hash(&[(0, b"ab")], 10)] {
            assert_ne!(other, original);
        }
    }

    #[test]
    fn backup_transfer_format_matches_its_fixtures() {
        podium_formats::Format::new("backup-transfer", 5)
            .postcard::<MachineRequest>("request")
            .postcard::<MachineResponse>("response")
            .postcard::<CaptureCommand>("capture-command")
            .postcard::<VolumeChunk>("piece")
            .postcard::<RestoreRequest>("restore-start")
            .json::<VolumeDelivery>("delivery")
            .json::<RestoreProgress>("restore-state")
            .json::<VolumeMove>("move")
            .json::<MoveEvent>("move-event")
            .check();
    }
}
