//! Disk abstraction for the store: one flat directory of files.
//!
//! [`os`] is the real implementation. The simulator's implementation tears, delays and corrupts unsynced data. Both
//! follow this contract:
//!
//! - Writes are durable once [`DiskFile::sync`] on that file returns `Ok`. Before that, any subset of the bytes may
//!   survive a power loss.
//! - Creating, renaming or removing a file is durable once [`Disk::sync_directory`] returns. Renames are atomic.
//! - An open file stays readable after it is removed or replaced.
//! - A transient error ([`is_transient`]) leaves existing data untouched, although the file may have been extended with
//!   zeros. Lack of space is [`std::io::ErrorKind::StorageFull`] (or `QuotaExceeded`); descriptor exhaustion carries
//!   its errno.
//! - A sync error is never transient: whatever the cause, the file's contents are unknown afterwards.

pub mod memory;
pub mod os;

use std::fmt;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;

/// A directory owned by one store. File names contain no path separators.
pub trait Disk: Send + Sync + fmt::Debug + 'static {
    /// Opens a file for reading and writing; `None` if there is none.
    fn open(&self, name: &str) -> BoxFuture<'_, io::Result<Option<Arc<dyn DiskFile>>>>;

    /// Creates an empty file, replacing any existing one.
    fn create(&self, name: &str) -> BoxFuture<'_, io::Result<Arc<dyn DiskFile>>>;

    /// Renames a file, replacing any existing target.
    fn rename(&self, from: &str, to: &str) -> BoxFuture<'_, io::Result<()>>;

    /// Removes a file if it exists.
    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>>;

    /// Lists all file names, sorted.
    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>>;

    /// Syncs the directory, making creations, renames and removals durable.
    fn sync_directory(&self) -> BoxFuture<'_, io::Result<()>>;
}

/// One open file.
pub trait DiskFile: Send + Sync + fmt::Debug + 'static {
    /// Returns the file size in bytes.
    fn length(&self) -> BoxFuture<'_, io::Result<u64>>;

    /// Reads `length` bytes from `offset`, or fewer at the end of the file.
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>>;

    /// Writes all bytes at `offset`, growing the file as far as needed.
    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Preallocates the file with zeros up to `length`, so that writes below `length` cannot run out of space. Never
    /// shrinks the file.
    fn reserve(&self, length: u64) -> BoxFuture<'_, io::Result<()>>;

    fn truncate(&self, length: u64) -> BoxFuture<'_, io::Result<()>>;

    /// Makes everything that was written durable.
    fn sync(&self) -> BoxFuture<'_, io::Result<()>>;

    /// [`DiskFile::write`], then [`DiskFile::sync`], as one operation where that is cheaper.
    fn write_synced(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.write(offset, bytes).await?;
            self.sync().await
        })
    }
}

/// `ENFILE`: the system-wide open file limit is reached.
const ENFILE: i32 = 23;
/// `EMFILE`: the process's open file limit is reached. The value is the same on all Linux architectures, and the
/// standard library has no name for it.
pub(crate) const EMFILE: i32 = 24;

/// Whether an error is transient resource exhaustion rather than a disk failure.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | OutOfMemory)
        || matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}
