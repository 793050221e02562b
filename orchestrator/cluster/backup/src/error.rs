//! Why a backup cannot be written or read.

use std::io;

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A text that should be a key.
    #[error("this is no key of backups")]
    NoKey,
    /// Its seal does not hold.
    #[error("{0} is damaged, or of another key")]
    Damaged(String),
    /// It is genuine, and this version does not know its form.
    #[error("{0} was written by a later version of Podium")]
    Unknown(String),
    /// Something leads to it.
    #[error("{0} is missing")]
    Missing(String),
    /// Not one root.
    #[error("there is no backup of this key")]
    Empty,
    /// It is genuine, and does not fit the rest.
    #[error("the backup contradicts itself: {0}")]
    Inconsistent(String),
    /// A file is none of ours, or has no end.
    #[error("it is no whole backup: {0}")]
    NoArchive(String),
    /// Of a file.
    #[error("cannot read the file")]
    File(#[from] io::Error),
    /// Its name, its endpoint, or what it has answered.
    #[error("the bucket {0}")]
    Bucket(String),
    /// No answer.
    #[error("the bucket is not reached")]
    Unreached(#[source] reqwest::Error),
    /// The receiver of a stream, or the thread that seals.
    #[error("nobody takes the backup any more")]
    Abandoned,
}

/// Does what computes or blocks on a thread of its own: the caller's has heartbeats to send.
pub(crate) async fn aside<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| BackupError::Abandoned)?
}
