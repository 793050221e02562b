//! A worker node's copy of the cluster state backup. The copy is encrypted, and the worker has no key. It consists of
//! one file per archive entry and an index.
//!
//! Only changed entries are written. The index is replaced once all its entries are on disk, and unreferenced files are
//! deleted afterwards, so a power loss leaves either the old or the new copy.
//!
//! The copy is served on a dedicated port to clients that present its access token, so it can be fetched when all
//! control-plane machines are lost.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use podium_backup::archive;
use podium_backup::wire::{Digest, FRAME_BYTES, MachineResponse, WorkerCopy};
use podium_node_common::atomic_file;
use podium_peer::frame;
use podium_tasks::spawn_blocking;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::FRAME_TIMEOUT;

const INDEX_FILE: &str = "list";
/// Maximum number of unauthenticated connections. Beyond it, the oldest is closed.
const UNAUTHENTICATED_MAX: usize = 16;
/// Timeout for reading the access token, and the delay after an accept error (usually file descriptor exhaustion).
const AUTH_TIMEOUT: Duration = Duration::from_secs(5);

pub struct WorkerCopyStore {
    directory: PathBuf,
    port: u16,
    is_listening: AtomicBool,
    update_lock: tokio::sync::Mutex<()>,
}

impl WorkerCopyStore {
    /// Opens the directory that holds this worker's copy of the state backup, and serves the copy for download if there
    /// is one.
    pub fn open(directory: PathBuf, port: u16) -> Arc<Self> {
        let store = Arc::new(Self {
            directory,
            port,
            is_listening: AtomicBool::new(false),
            update_lock: tokio::sync::Mutex::default(),
        });
        if store.directory.join(INDEX_FILE).exists() {
            store.start_listening();
        }
        store
    }

    /// Updates the stored copy, fetching missing entries from the voter.
    pub(super) async fn update(
        self: &Arc<Self>,
        session: &mut (impl AsyncRead + AsyncWrite + Unpin),
        copy: WorkerCopy,
    ) -> anyhow::Result<()> {
        let _exclusive = self.update_lock.lock().await;
        let copy = Arc::new(copy);
        let (store, announced) = (Arc::clone(self), Arc::clone(&copy));
        let wanted = spawn_blocking(move || store.missing_entries(&announced)).await??;
        frame::send(session, &MachineResponse::Wanted(wanted.clone()), FRAME_TIMEOUT).await?;
        for index in wanted {
            let entry: Bytes = frame::receive(session, FRAME_BYTES, FRAME_TIMEOUT).await?;
            let digest = copy.entries[index as usize];
            let path = self.directory.join(digest.name());
            ensure!(
                Digest::of(&entry) == digest,
                "a backup entry does not match its announced digest"
            );
            spawn_blocking(move || atomic_file::replace(&path, &entry)).await??;
        }
        let store = Arc::clone(self);
        spawn_blocking(move || store.commit(&copy)).await??;
        self.start_listening();
        Ok(())
    }

    /// Returns the indices of missing or corrupt entries.
    fn missing_entries(&self, copy: &WorkerCopy) -> io::Result<Vec<u32>> {
        std::fs::create_dir_all(&self.directory)?;
        let is_intact = |digest: &Digest| {
            std::fs::read(self.directory.join(digest.name()))
                .is_ok_and(|entry| Digest::of(&entry) == *digest)
        };
        Ok((0..)
            .zip(&copy.entries)
            .filter(|(_, digest)| !is_intact(digest))
            .map(|(index, _)| index)
            .collect())
    }

    fn commit(&self, copy: &WorkerCopy) -> anyhow::Result<()> {
        atomic_file::replace(&self.directory.join(INDEX_FILE), &postcard::to_stdvec(copy)?)?;
        let names = copy.entries.iter().map(Digest::name).chain([INDEX_FILE.to_owned()]);
        let referenced: BTreeSet<OsString> = names.map(OsString::from).collect();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            if !referenced.contains(&entry.file_name()) {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn start_listening(self: &Arc<Self>) {
        if self.is_listening.swap(true, Ordering::Relaxed) {
            return;
        }
        match podium_peer::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, self.port))) {
            Ok(listener) => drop(podium_tasks::spawn(Arc::clone(self).listen(listener))),
            Err(error) => {
                self.is_listening.store(false, Ordering::Relaxed);
                tracing::warn!(%error, port = self.port, "cannot listen for downloads of the state backup");
            }
        }
    }

    /// Serves downloads of the stored backup. When too many connections are unauthenticated, a new one displaces the
    /// oldest.
    async fn listen(self: Arc<Self>, listener: TcpListener) {
        let mut unauthenticated = VecDeque::<JoinHandle<()>>::new();
        loop {
            let Ok((mut stream, remote)) = listener.accept().await else {
                tokio::time::sleep(AUTH_TIMEOUT).await;
                continue;
            };
            unauthenticated.retain(|connection| !connection.is_finished());
            if unauthenticated.len() >= UNAUTHENTICATED_MAX
                && let Some(oldest) = unauthenticated.pop_front()
            {
                oldest.abort();
            }
            let store = Arc::clone(&self);
            unauthenticated.push_back(podium_tasks::spawn(async move {
                let Ok(copy) = store.authenticate(&mut stream).await else { return };
                tracing::info!(%remote, "serving a download of the state backup");
                // The client is authenticated, so it leaves the limited pool. An interrupted download lacks the end
                // marker.
                podium_tasks::spawn(
                    async move { drop(store.send_archive(&mut stream, copy).await) },
                );
            }));
        }
    }

    async fn authenticate(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> anyhow::Result<WorkerCopy> {
        let mut ticket = [0; 32];
        timeout(AUTH_TIMEOUT, stream.read_exact(&mut ticket)).await??;
        let copy: WorkerCopy =
            postcard::from_bytes(&tokio::fs::read(self.directory.join(INDEX_FILE)).await?)?;
        ensure!(Digest::of(&ticket) == copy.ticket, "wrong backup access token");
        Ok(copy)
    }

    async fn send_archive(
        &self,
        stream: &mut (impl AsyncWrite + Unpin),
        copy: WorkerCopy,
    ) -> io::Result<()> {
        stream.write_all(archive::MAGIC).await?;
        for digest in copy.entries {
            let entry = tokio::fs::read(self.directory.join(digest.name())).await?;
            timeout(FRAME_TIMEOUT, stream.write_all(&entry)).await??;
        }
        timeout(FRAME_TIMEOUT, stream.write_all(&archive::end(""))).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICKET: [u8; 32] = [7; 32];

    /// Offers a backup with these entries to the worker, and sends at most `sends` of them. Returns the indices that
    /// the worker requested.
    async fn hand_over(
        spare: &Arc<WorkerCopyStore>,
        entries: &[&'static [u8]],
        sends: usize,
    ) -> Vec<u32> {
        let digests = entries.iter().map(|it| Digest::of(it)).collect();
        let copy = WorkerCopy { ticket: Digest::of(&TICKET), entries: digests };
        let (mut own, mut other) = tokio::io::duplex(1024);
        let voter = async move {
            let answer =
                frame::receive(&mut other, FRAME_BYTES, FRAME_TIMEOUT).await.expect("an answer");
            let MachineResponse::Wanted(wanted) = answer else { panic!("{answer:?}") };
            for place in wanted.iter().take(sends) {
                let entry = Bytes::from_static(entries[*place as usize]);
                frame::send(&mut other, &entry, FRAME_TIMEOUT).await.expect("sent");
            }
            wanted
        };
        let (kept, wanted) = tokio::join!(spare.update(&mut own, copy), voter);
        assert_eq!(kept.is_ok(), wanted.len() <= sends);
        wanted
    }

    async fn fetch(spare: &WorkerCopyStore, mut ticket: &[u8]) -> Option<Vec<u8>> {
        let (copy, mut given) = (spare.authenticate(&mut ticket).await.ok()?, Vec::new());
        spare.send_archive(&mut given, copy).await.expect("given");
        Some(given[archive::MAGIC.len()..given.len() - archive::end("").len()].to_vec())
    }

    #[tokio::test]
    async fn worker_writes_only_changes_and_serves_copy_only_with_token() {
        let directory = tempfile::tempdir().expect("a folder");
        let spare = WorkerCopyStore::open(directory.path().join("spare"), 0);
        assert_eq!(hand_over(&spare, &[b"a", b"b"], 9).await, [0, 1]);
        assert_eq!(hand_over(&spare, &[b"a", b"c", b"d"], 1).await, [1, 2]);
        assert_eq!(fetch(&spare, &TICKET).await.as_deref(), Some(&b"ab"[..]), "cut short");
        std::fs::write(spare.directory.join(Digest::of(b"a").name()), "rotten").expect("written");
        assert_eq!(hand_over(&spare, &[b"a", b"c", b"d"], 9).await, [0, 2]);
        assert_eq!(fetch(&spare, &TICKET).await.as_deref(), Some(&b"acd"[..]));
        assert_eq!(std::fs::read_dir(&spare.directory).expect("a folder").count(), 4);
        assert_eq!(fetch(&spare, &[8; 32]).await, None);
    }
}
