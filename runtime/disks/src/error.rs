//! Why something could not be done. Users read these words, in the events of their claims.

use std::io;
use std::path::{Path, PathBuf};

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The name could be a path.
    #[error("{0:?} is no name of a volume")]
    Name(String),
    /// No disk that is there has it.
    #[error("{0} is on no disk of this machine: the machine was reset, or a disk is missing")]
    Missing(String),
    /// No disk has enough left.
    #[error("{} MiB are needed, and {} MiB are left for volumes", needed_bytes >> 20, left_bytes >> 20)]
    NoRoom {
        /// For this.
        needed_bytes: u64,
        /// On the disk that has most.
        left_bytes: u64,
    },
    /// The disk that is asked for, or all that volumes may lie on, are not mounted or not given to volumes.
    #[error("this machine has no such disk for volumes (machine.disks)")]
    NoDisk,
    /// It is a device where a file system is asked for, or the like.
    #[error("{0} is not of the volume mode that is asked for")]
    Mode(String),
    /// It will be possible later.
    #[error("{0} is in use")]
    InUse(String),
    /// A mirrored volume that is not open on this machine, or one of its legs.
    #[error("{0} is not open on this machine")]
    Closed(String),
    /// Its NFS server.
    #[error("the NFS server {0} does not answer")]
    Silent(std::net::SocketAddr),
    /// The kernel refused.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// To what.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// For `map_err`.
pub(crate) fn failed<E: Into<io::Error>>(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(E) -> DiskError {
    move |source| DiskError::Io { action, path: path.to_owned(), source: source.into() }
}

/// Names are parts of paths, and come from objects that people write.
pub(crate) fn check_name(name: &str) -> Result<(), DiskError> {
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    match plain && (1..=128).contains(&name.len()) {
        true => Ok(()),
        false => Err(DiskError::Name(name.to_owned())),
    }
}

/// What is gone already need not be removed.
pub(crate) fn unless_gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
