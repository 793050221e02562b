//! Volume errors. Users see these messages in the Events of their PersistentVolumeClaims.

use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// A capture has ended by itself, so that writes continue.
    #[error("the other machines did not hold their writes in time")]
    BarrierExpired,
    /// The name is not safe to use in a path.
    #[error("invalid volume name {0:?}")]
    Name(String),
    /// No mounted disk has the volume.
    #[error(
        "volume {0} was not found on any disk of this machine: the machine was reset, or a disk is missing"
    )]
    Missing(String),
    /// No disk has enough free space.
    #[error("not enough disk space: {} MiB are needed, and {} MiB are left for volumes", needed_bytes >> 20, left_bytes >> 20)]
    NoRoom {
        needed_bytes: u64,
        /// The available space on the disk that has the most.
        left_bytes: u64,
    },
    /// The requested disk, or every candidate disk, is not mounted or not configured for volumes.
    #[error(
        "no matching disk for volumes is configured and mounted on this machine; check machine.disks"
    )]
    NoDisk,
    /// The volume has a different volume mode, such as Block instead of Filesystem.
    #[error("volume {0} does not have the requested volumeMode")]
    Mode(String),
    /// The volume is busy; the operation can be retried.
    #[error("volume {0} is in use")]
    InUse(String),
    /// A replicated volume, or one of its RAID members, is not open on this machine.
    #[error("volume {0} is not open on this machine")]
    Closed(String),
    #[error(
        "the snapshot ran out of space: the volume changed by more than the {} MiB that its machine could reserve, or the disk failed",
        reserved_bytes >> 20
    )]
    SnapshotOverflow { reserved_bytes: u64 },
    /// The operation can be retried when the replicas are in sync.
    #[error("a replica of volume {0} is being resynchronized")]
    Resyncing(String),
    /// The mount can be retried when the replica has been dropped.
    #[error(
        "a replica of volume {0} has a damaged file system, and is being replaced by an intact one"
    )]
    ReplicaDamaged(String),
    #[error("a machine with a replica of volume {0} was rolled back")]
    RolledBack(String),
    #[error(
        "the file system of volume {0} is damaged, and has not been repaired; `podium why` shows what to do"
    )]
    Damaged(String),
    #[error(
        "volume {0} is damaged, and waits for an absent replica that may be intact; bring its machine back"
    )]
    AwaitsReplica(String),
    #[error(transparent)]
    Check(#[from] podium_init::ext4::CheckError),
    #[error("the NFS server {0} does not answer")]
    Silent(std::net::SocketAddr),
    #[error("the NFS server has started without the records of its clients")]
    UntrackedClients,
    /// A system call failed.
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Builds a `map_err` closure that adds the action and the path.
pub(crate) fn failed<E: Into<io::Error>>(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(E) -> DiskError {
    move |source| DiskError::Io { action, path: path.to_owned(), source: source.into() }
}

/// Validates a name that comes from an API object and becomes part of a path.
pub(crate) fn check_name(name: &str) -> Result<(), DiskError> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if !is_plain || !(1..=128).contains(&name.len()) {
        return Err(DiskError::Name(name.to_owned()));
    }
    Ok(())
}

/// Ignores `NotFound` from a removal.
pub(crate) fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
