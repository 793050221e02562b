//! In-memory disk for tests, which tracks what has been synced.
//!
//! [`MemoryDisk::after_power_cut`] keeps only synced data; torn writes are left to the simulator's disk.
//! [`MemoryDisk::set_capacity`] simulates a full disk, [`MemoryDisk::refuse_files`] fails file creation, and
//! [`MemoryDisk::break_down`] fails the disk permanently.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use podium_std_ext::MutexExt as _;

use super::{Disk, DiskFile, EMFILE};

#[derive(Debug, Clone, Default)]
struct Contents {
    now: Vec<u8>,
    unsynced: Vec<Write>,
    durable: Vec<u8>,
}

#[derive(Debug, Clone)]
enum Write {
    Bytes(usize, Bytes),
    Length(usize),
}

impl Contents {
    fn write(&mut self, write: Write) {
        change(&mut self.now, &write);
        self.unsynced.push(write);
    }

    fn sync(&mut self) {
        for write in self.unsynced.drain(..) {
            change(&mut self.durable, &write);
        }
    }
}

fn change(bytes: &mut Vec<u8>, write: &Write) {
    match write {
        Write::Length(length) => bytes.resize(*length, 0),
        Write::Bytes(offset, new) => {
            let end = offset + new.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[*offset..end].copy_from_slice(new);
        }
    }
}

#[derive(Debug, Default)]
struct Directory {
    files: BTreeMap<String, Arc<Mutex<Contents>>>,
    durable: BTreeMap<String, Arc<Mutex<Contents>>>,
    capacity: Option<usize>,
    refuses_files: bool,
    broken: bool,
    syncs: usize,
    /// A copy of the disk's durable contents after each sync. `None` unless recording is on.
    cuts: Option<Vec<MemoryDisk>>,
}

impl Directory {
    fn has_space_for(&self, more: usize) -> bool {
        let used: usize = self.files.values().map(|file| file.lock_unpoisoned().now.len()).sum();
        self.capacity.is_none_or(|capacity| used + more <= capacity)
    }
}

/// An in-memory disk. Clones share the same contents.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk {
    folder: Arc<Mutex<Directory>>,
}

impl MemoryDisk {
    /// Creates an empty disk of unlimited capacity.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Limits the total size of all files.
    pub fn set_capacity(&self, bytes: Option<usize>) {
        self.folder.lock_unpoisoned().capacity = bytes;
    }

    /// Sets whether file creation fails as if too many files were open.
    pub fn refuse_files(&self, refuses: bool) {
        self.folder.lock_unpoisoned().refuses_files = refuses;
    }

    /// Makes every later sync fail.
    pub fn break_down(&self) {
        self.folder.lock_unpoisoned().broken = true;
    }

    /// Returns the disk as it would be after a power loss now.
    #[must_use]
    pub fn after_power_cut(&self) -> Self {
        let mut folder = Directory::default();
        for (name, file) in &self.folder.lock_unpoisoned().durable {
            let bytes = file.lock_unpoisoned().durable.clone();
            folder.insert(name, bytes);
        }
        Self { folder: Arc::new(Mutex::new(folder)) }
    }

    /// Starts recording the durable state after each sync.
    pub fn record_power_cuts(&self) {
        self.folder.lock_unpoisoned().cuts = Some(Vec::new());
    }

    /// Stops recording and returns the durable state after each sync.
    #[must_use]
    pub fn power_cuts(&self) -> Vec<Self> {
        self.folder.lock_unpoisoned().cuts.take().unwrap_or_default()
    }

    fn record_sync(&self) {
        if self.folder.lock_unpoisoned().cuts.is_some() {
            let left = self.after_power_cut();
            self.folder.lock_unpoisoned().cuts.get_or_insert_default().push(left);
        }
    }

    /// Returns the number of file syncs.
    #[must_use]
    pub fn syncs(&self) -> usize {
        self.folder.lock_unpoisoned().syncs
    }

    /// Returns a file's contents, if it exists.
    #[must_use]
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        self.folder.lock_unpoisoned().files.get(name).map(|file| file.lock_unpoisoned().now.clone())
    }

    /// Durably replaces a file's contents.
    pub fn set_contents(&self, name: &str, bytes: Vec<u8>) {
        self.folder.lock_unpoisoned().insert(name, bytes);
    }
}

impl Directory {
    fn insert(&mut self, name: &str, bytes: Vec<u8>) {
        let contents = Contents { now: bytes.clone(), unsynced: Vec::new(), durable: bytes };
        let file = Arc::new(Mutex::new(contents));
        self.files.insert(name.to_owned(), file.clone());
        self.durable.insert(name.to_owned(), file);
    }
}

fn now<T: Send + 'static>(value: T) -> BoxFuture<'static, T> {
    ready(value).boxed()
}

impl Disk for MemoryDisk {
    fn open(&self, name: &str) -> BoxFuture<'_, io::Result<Option<Arc<dyn DiskFile>>>> {
        let file = self.folder.lock_unpoisoned().files.get(name).cloned();
        let open = |file| Arc::new(MemoryFile { file, disk: self.clone() }) as Arc<dyn DiskFile>;
        now(Ok(file.map(open)))
    }

    fn create(&self, name: &str) -> BoxFuture<'_, io::Result<Arc<dyn DiskFile>>> {
        if self.folder.lock_unpoisoned().refuses_files {
            return now(Err(io::Error::from_raw_os_error(EMFILE)));
        }
        let file = Arc::<Mutex<Contents>>::default();
        self.folder.lock_unpoisoned().files.insert(name.to_owned(), file.clone());
        now(Ok(Arc::new(MemoryFile { file, disk: self.clone() })))
    }

    fn rename(&self, from: &str, to: &str) -> BoxFuture<'_, io::Result<()>> {
        let mut folder = self.folder.lock_unpoisoned();
        let Some(file) = folder.files.remove(from) else {
            return now(Err(io::ErrorKind::NotFound.into()));
        };
        folder.files.insert(to.to_owned(), file);
        now(Ok(()))
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        self.folder.lock_unpoisoned().files.remove(name);
        now(Ok(()))
    }

    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        now(Ok(self.folder.lock_unpoisoned().files.keys().cloned().collect()))
    }

    fn sync_directory(&self) -> BoxFuture<'_, io::Result<()>> {
        let mut folder = self.folder.lock_unpoisoned();
        folder.durable = folder.files.clone();
        drop(folder);
        self.record_sync();
        now(Ok(()))
    }
}

#[derive(Debug)]
struct MemoryFile {
    file: Arc<Mutex<Contents>>,
    disk: MemoryDisk,
}

impl MemoryFile {
    fn grow(&self, end: usize, write: Write) -> io::Result<()> {
        let length = self.file.lock_unpoisoned().now.len();
        if end > length && !self.disk.folder.lock_unpoisoned().has_space_for(end - length) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.lock_unpoisoned().write(write);
        Ok(())
    }
}

impl DiskFile for MemoryFile {
    fn length(&self) -> BoxFuture<'_, io::Result<u64>> {
        now(Ok(self.file.lock_unpoisoned().now.len() as u64))
    }

    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        let contents = self.file.lock_unpoisoned();
        let begin = (offset as usize).min(contents.now.len());
        let end = (begin + length).min(contents.now.len());
        now(Ok(Bytes::copy_from_slice(&contents.now[begin..end])))
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let offset = offset as usize;
        now(self.grow(offset + bytes.len(), Write::Bytes(offset, bytes)))
    }

    fn reserve(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        let length = length as usize;
        if length <= self.file.lock_unpoisoned().now.len() {
            return now(Ok(()));
        }
        now(self.grow(length, Write::Length(length)))
    }

    fn truncate(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.file.lock_unpoisoned().write(Write::Length(length as usize));
        now(Ok(()))
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        if self.disk.folder.lock_unpoisoned().broken {
            return now(Err(io::Error::other("the disk is broken")));
        }
        self.file.lock_unpoisoned().sync();
        let mut folder = self.disk.folder.lock_unpoisoned();
        folder.syncs = folder.syncs.saturating_add(1);
        drop(folder);
        self.disk.record_sync();
        now(Ok(()))
    }
}
