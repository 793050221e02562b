//! Errors from reading and writing backups.

use std::io;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("invalid backup key")]
    NoKey,
    /// An object failed authenticated decryption.
    #[error("backup object {0} is damaged or was encrypted with a different key")]
    Damaged(String),
    /// An object is authentic but has an unknown format.
    #[error("backup object {0} was written by a later version of Podium")]
    Unknown(String),
    /// A referenced object does not exist.
    #[error("backup object {0} is missing")]
    Missing(String),
    /// The storage holds no backup root.
    #[error("no backup was found for this backup key")]
    Empty,
    /// An object is authentic but contradicts the rest of the backup.
    #[error("the backup is inconsistent: {0}")]
    Inconsistent(String),
    /// The file is not an archive or has no end marker.
    #[error("invalid or incomplete backup archive: {0}")]
    NoArchive(String),
    #[error("cannot read the backup file")]
    File(#[from] io::Error),
    /// Invalid bucket name or endpoint, or an error response.
    #[error("the bucket {0}")]
    Bucket(String),
    #[error("cannot reach the S3 bucket")]
    Unreachable(#[source] reqwest::Error),
    /// The stream's receiver or the encryption thread has gone away.
    #[error("the backup was aborted because its destination stopped accepting data")]
    Abandoned,
}

/// Runs CPU-bound or blocking work on another thread, because the caller's thread must keep sending heartbeats.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| BackupError::Abandoned)?
}
