//! Storage traits for named, encrypted backup objects. Sources and sinks are both untrusted.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::sync::mpsc;

use crate::{BackupError, Key, Reader};

#[derive(Debug, Clone)]
pub struct ListedObject {
    pub name: String,
    /// 0 if the storage does not list sizes.
    pub bytes: u64,
}

/// A source of backup objects.
pub trait ObjectSource: Send + Sync {
    /// Lists the objects with this prefix.
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>>;

    /// Reads an object, or fails with [`BackupError::Missing`].
    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>>;

    /// Reads those bytes of a range that the object has.
    fn get_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<usize>,
    ) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move { Ok(cut(&self.get(name).await?, &range)) })
    }

    /// The memory for data on its way to or from this storage.
    fn buffer_bytes(&self) -> usize {
        16 << 20
    }
}

pub(crate) fn cut(object: &[u8], range: &Range<usize>) -> Vec<u8> {
    object.get(range.start..range.end.min(object.len())).unwrap_or_default().to_vec()
}

/// A destination for backup objects.
pub trait ObjectSink: Send + Sync {
    /// Writes an object atomically, replacing any with the same name.
    fn put<'a>(&'a self, name: &'a str, sealed: Bytes) -> BoxFuture<'a, Result<(), BackupError>>;
}

/// Storage for a series of backups.
pub trait ObjectStore: ObjectSource + ObjectSink {
    /// Deletes an object if it exists.
    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), BackupError>>;
}

/// A store, with all that is needed to change it.
#[derive(Clone)]
pub struct Repository {
    pub key: Key,
    pub store: Arc<dyn ObjectStore>,
    /// A directory for temporary files, which have no names.
    pub scratch: PathBuf,
    /// The share of that directory's file system that must stay free.
    pub reserved_percent: u64,
}

impl Repository {
    #[must_use]
    pub fn reader(&self) -> Reader<'_> {
        Reader { key: &self.key, storage: &*self.store }
    }
}

/// Sends objects to the channel as [archive](crate::archive) entries.
impl ObjectSink for mpsc::Sender<Vec<u8>> {
    fn put<'a>(&'a self, name: &'a str, sealed: Bytes) -> BoxFuture<'a, Result<(), BackupError>> {
        let entry = crate::archive::entry(name, &sealed);
        Box::pin(async move { self.send(entry).await.map_err(|_| BackupError::Abandoned) })
    }
}
