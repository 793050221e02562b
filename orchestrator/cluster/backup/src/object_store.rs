//! Storage traits for named, encrypted backup objects. Sources and sinks are both untrusted.

use futures::future::BoxFuture;
use tokio::sync::mpsc;

use crate::error::BackupError;

/// A source of backup objects.
pub trait ObjectSource: Send + Sync {
    /// Lists all object names with this prefix.
    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, BackupError>>;

    /// Reads an object, or fails with [`BackupError::Missing`].
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>>;
}

/// A destination for backup objects.
pub trait ObjectSink: Send + Sync {
    /// Writes an object, replacing any with the same name.
    fn put<'a>(&'a self, name: &'a str, sealed: Vec<u8>) -> BoxFuture<'a, Result<(), BackupError>>;
}

/// Sends objects to the channel as [archive](crate::archive) entries.
impl ObjectSink for mpsc::Sender<Vec<u8>> {
    fn put<'a>(&'a self, name: &'a str, sealed: Vec<u8>) -> BoxFuture<'a, Result<(), BackupError>> {
        let entry = crate::archive::entry(name, &sealed);
        Box::pin(async move { self.send(entry).await.map_err(|_| BackupError::Abandoned) })
    }
}
