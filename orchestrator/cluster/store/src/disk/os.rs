//! File-system implementation of the store's disk, with dedicated I/O threads.
//!
//! `fdatasync` can block indefinitely, so no file I/O runs on the caller's thread. One thread handles the log and the
//! vote, which determine commit latency. Another handles snapshots, whose syncs are slow.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;

use super::{Disk, DiskFile};

/// The zeros written for preallocation: enough for efficient writes, and few enough to keep in memory.
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

type Job = Box<dyn FnOnce() + Send>;

/// An I/O thread that runs jobs in order. It exits when its last handle is dropped.
#[derive(Debug, Clone)]
struct IoThread {
    jobs: mpsc::Sender<Job>,
    /// Receives the latency of each file sync.
    timer: fn(Duration),
}

impl IoThread {
    fn start(name: &str) -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let work = move || queue.into_iter().for_each(|job| job());
        thread::Builder::new().name(name.into()).stack_size(128 * 1024).spawn(work)?;
        Ok(Self { jobs, timer: drop })
    }

    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'static, io::Result<T>> {
        let (reply, answer) = oneshot::channel();
        let job = move || {
            // The job runs even if the caller has stopped waiting.
            let _ = reply.send(job());
        };
        let sent = self.jobs.send(Box::new(job));
        async move {
            sent.map_err(|_| io::Error::other("the disk I/O thread has exited"))?;
            answer.await.map_err(|_| io::Error::other("the disk I/O thread has exited"))?
        }
        .boxed()
    }
}

/// A store directory on the file system.
#[derive(Debug)]
pub struct OsDisk {
    directory: Arc<Path>,
    /// The directory's descriptor. It is kept open so that syncing the directory works when descriptors are exhausted.
    names: Arc<File>,
    log: IoThread,
    snapshots: IoThread,
}

impl OsDisk {
    /// Opens the directory, durably creating it if needed.
    pub fn open(directory: impl Into<PathBuf>) -> io::Result<Self> {
        let (directory, names) = open_or_create(directory.into())?;
        let log = IoThread::start("store-log")?;
        let snapshots = IoThread::start("store-snapshot")?;
        Ok(Self { directory, names, log, snapshots })
    }

    /// Opens another directory like [`OsDisk::open`], sharing the I/O threads.
    pub fn open_sibling(&self, directory: impl Into<PathBuf>) -> io::Result<Self> {
        let (directory, names) = open_or_create(directory.into())?;
        Ok(Self { directory, names, log: self.log.clone(), snapshots: self.snapshots.clone() })
    }

    /// Sets a callback for the latency of log and vote syncs.
    #[must_use]
    pub fn timed(mut self, timer: fn(Duration)) -> Self {
        self.log.timer = timer;
        self
    }

    fn select_thread(&self, name: &str) -> &IoThread {
        if name.starts_with("snapshot") { &self.snapshots } else { &self.log }
    }
}

/// Opens a directory, durably creating it if needed.
fn open_or_create(directory: PathBuf) -> io::Result<(Arc<Path>, Arc<File>)> {
    if !directory.is_dir() {
        fs::create_dir_all(&directory)?;
        if let Some(parent) = directory.parent() {
            File::open(parent)?.sync_all()?;
        }
    }
    let names = File::open(&directory)?;
    Ok((directory.into(), Arc::new(names)))
}

/// Wraps a sync error so that it is never classified as transient.
fn synced(result: io::Result<()>) -> io::Result<()> {
    result.map_err(io::Error::other)
}

fn sync_data(file: &File, timer: fn(Duration)) -> io::Result<()> {
    let began = Instant::now();
    synced(file.sync_data()).inspect(|()| timer(began.elapsed()))
}

impl Disk for OsDisk {
    fn open(&self, name: &str) -> BoxFuture<'_, io::Result<Option<Arc<dyn DiskFile>>>> {
        let io_thread = self.select_thread(name).clone();
        let path = self.directory.join(name);
        let open = move || match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        async move { Ok(io_thread.run(open).await?.map(|file| OsFile::shared(file, io_thread))) }
            .boxed()
    }

    fn create(&self, name: &str) -> BoxFuture<'_, io::Result<Arc<dyn DiskFile>>> {
        let io_thread = self.select_thread(name).clone();
        let path = self.directory.join(name);
        let create = move || {
            // Unlink instead of truncating, so that readers of the old file are unaffected.
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
            OpenOptions::new().read(true).write(true).create_new(true).open(path)
        };
        async move { Ok(OsFile::shared(io_thread.run(create).await?, io_thread)) }.boxed()
    }

    fn rename(&self, from: &str, to: &str) -> BoxFuture<'_, io::Result<()>> {
        let (from, to, io_thread) =
            (self.directory.join(from), self.directory.join(to), self.select_thread(to));
        io_thread.run(move || fs::rename(from, to))
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        let path = self.directory.join(name);
        self.select_thread(name).run(move || match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        })
    }

    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        let directory = self.directory.clone();
        self.log.run(move || {
            let mut names = Vec::new();
            for entry in fs::read_dir(directory)? {
                names.extend(entry?.file_name().into_string());
            }
            names.sort();
            Ok(names)
        })
    }

    fn sync_directory(&self) -> BoxFuture<'_, io::Result<()>> {
        let names = self.names.clone();
        self.log.run(move || synced(names.sync_all()))
    }
}

#[derive(Debug)]
struct OsFile {
    file: Arc<File>,
    io_thread: IoThread,
}

impl OsFile {
    fn shared(file: File, io_thread: IoThread) -> Arc<dyn DiskFile> {
        Arc::new(Self { file: Arc::new(file), io_thread })
    }

    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>> {
        let file = self.file.clone();
        self.io_thread.run(move || job(&file))
    }
}

impl DiskFile for OsFile {
    fn length(&self) -> BoxFuture<'_, io::Result<u64>> {
        self.run(|file| Ok(file.metadata()?.len()))
    }

    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.run(move |file| read_up_to(file, offset, length))
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.run(move |file| file.write_all_at(&bytes, offset))
    }

    fn reserve(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.run(move |file| fill_with_zeros(file, length))
    }

    fn truncate(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.run(move |file| file.set_len(length))
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        let timer = self.io_thread.timer;
        self.run(move |file| sync_data(file, timer))
    }

    fn write_synced(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        let timer = self.io_thread.timer;
        self.run(move |file| {
            file.write_all_at(&bytes, offset)?;
            sync_data(file, timer)
        })
    }
}

fn read_up_to(file: &File, offset: u64, length: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match file.read_at(&mut buffer[filled..], offset.saturating_add(filled as u64)) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer.truncate(filled);
    Ok(Bytes::from(buffer))
}

/// Preallocates by writing zeros, so that later writes change no file metadata, which halves their sync time.
fn fill_with_zeros(file: &File, length: u64) -> io::Result<()> {
    let mut offset = file.metadata()?.len();
    while offset < length {
        let count = length.saturating_sub(offset).min(ZEROS.len() as u64) as usize;
        file.write_all_at(&ZEROS[..count], offset)?;
        offset = offset.saturating_add(count as u64);
    }
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::executor::block_on;

    use super::OsDisk;
    use crate::disk::Disk;

    #[test]
    fn removed_file_stays_readable_while_open() {
        let directory = tempfile::tempdir().unwrap();
        let disk = OsDisk::open(directory.path().join("raft")).unwrap();
        block_on(async {
            let old = disk.create("log-1").await.unwrap();
            old.write_synced(0, Bytes::from_static(b"old")).await.unwrap();
            let new = disk.create("log-1").await.unwrap();
            new.write(0, Bytes::from_static(b"new")).await.unwrap();
            assert_eq!(old.read(0, 10).await.unwrap(), "old");
            disk.rename("log-1", "log-2").await.unwrap();
            disk.sync_directory().await.unwrap();
            assert_eq!(disk.list().await.unwrap(), ["log-2"]);
            let opened = disk.open("log-2").await.unwrap().unwrap();
            assert_eq!(opened.read(1, 10).await.unwrap(), "ew");
            disk.remove("log-2").await.unwrap();
            disk.remove("log-2").await.unwrap();
            assert!(disk.open("log-2").await.unwrap().is_none());
        });
    }

    #[test]
    fn reserve_zero_fills_and_never_shrinks() {
        let directory = tempfile::tempdir().unwrap();
        let disk = OsDisk::open(directory.path()).unwrap();
        block_on(async {
            let file = disk.create("log-1").await.unwrap();
            file.write(0, Bytes::from_static(b"abc")).await.unwrap();
            file.reserve(200_000).await.unwrap();
            file.reserve(10).await.unwrap();
            assert_eq!(file.length().await.unwrap(), 200_000);
            let all = file.read(0, 300_000).await.unwrap();
            assert_eq!(&all[..3], b"abc");
            assert!(all[3..].iter().all(|byte| *byte == 0));
        });
    }
}
