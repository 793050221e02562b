//! Where sealed objects lie, by their names. Neither end is believed.

use futures::future::BoxFuture;
use tokio::sync::mpsc;

use crate::error::BackupError;

/// From which objects are taken.
pub trait ObjectSource: Send + Sync {
    /// All names that begin so.
    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, BackupError>>;

    /// One object, or [`BackupError::Missing`].
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>>;
}

/// To which they go.
pub trait ObjectSink: Send + Sync {
    /// Takes one, in place of any that has its name.
    fn put<'a>(&'a self, name: &'a str, sealed: Vec<u8>) -> BoxFuture<'a, Result<(), BackupError>>;
}

/// Who receives gets the entries of an [archive](crate::archive).
impl ObjectSink for mpsc::Sender<Vec<u8>> {
    fn put<'a>(&'a self, name: &'a str, sealed: Vec<u8>) -> BoxFuture<'a, Result<(), BackupError>> {
        let entry = crate::archive::entry(name, &sealed);
        Box::pin(async move { self.send(entry).await.map_err(|_| BackupError::Abandoned) })
    }
}
