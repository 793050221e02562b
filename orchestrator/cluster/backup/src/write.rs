//! Incremental backup writer. It encrypts and sends only the chunks that the destination lacks.
//!
//! The boundaries of chunks and index pages depend on the content, not on offsets, so adding a record changes one chunk and one index page.

use std::collections::BTreeSet;

use bytes::Bytes;
use ring::digest::{SHA256, digest};

use crate::error::{BackupError, run_blocking};
use crate::format::{
    BackupManifest, CHUNK_BYTES, CHUNKS, ChunkIndex, ContentId, OBJECT_BYTES_MAX, ROOTS, Records,
    VersionedManifest, Volume, encode,
};
use crate::key::Key;
use crate::object_store::{ObjectSink, ObjectSource};
use crate::read::Reader;

/// Average records per chunk. This gives chunks of tens of KiB, the amount a worker rewrites for one changed object.
const RECORDS_IN_CHUNK: u8 = 32;
/// Maximum entries per index page. One chunk ID in 256 ends a page, but a run of identical chunks might never do so.
const PAGE_MAX: usize = 4096;
/// Events are excluded because they are short-lived and change constantly.
const EVENTS: &str = "/registry/core/events/";
const SECRETS: &str = "/registry/core/secrets/";

pub struct Writer<'a> {
    key: &'a Key,
    sink: &'a dyn ObjectSink,
    /// Chunks already at the destination.
    stored: BTreeSet<ContentId>,
    sent_bytes: u64,
}

/// The chunk index of a volume being written.
#[derive(Debug, Default)]
pub struct Index {
    pages: Vec<ContentId>,
    open: ChunkIndex,
    chunks: u64,
    /// End offset of the last chunk.
    end: u64,
}

impl<'a> Writer<'a> {
    /// Creates a writer that assumes no usable chunks at the destination.
    #[must_use]
    pub fn new(key: &'a Key, sink: &'a dyn ObjectSink) -> Self {
        Self { key, sink, stored: BTreeSet::new(), sent_bytes: 0 }
    }

    /// Reuses the chunks already in this storage.
    pub async fn reuse_chunks(&mut self, shelf: &dyn ObjectSource) -> Result<(), BackupError> {
        self.stored.extend(shelf.list(CHUNKS).await?.iter().filter_map(|name| ContentId::of(name)));
        Ok(())
    }

    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Writes the store's records, which must be in key order, and adds them to the root. Skips Events.
    pub async fn state(
        &mut self,
        root: &mut BackupManifest,
        mut records: impl Iterator<Item = (String, Bytes)>,
    ) -> Result<(), BackupError> {
        let (mut index, mut chunk, mut bytes) = (Index::default(), Records::new(), 0);
        let mut next = records.find(|it| !it.0.starts_with(EVENTS));
        while let Some((key, value)) = next {
            next = records.find(|it| !it.0.starts_with(EVENTS));
            bytes += key.len() + value.len();
            let ends = next.as_ref().is_none_or(|(next, _)| resource(next) != resource(&key))
                || digest(&SHA256, key.as_bytes()).as_ref()[0].is_multiple_of(RECORDS_IN_CHUNK)
                || bytes >= CHUNK_BYTES;
            // With compression, an attacker who can write one Secret and observe sizes could guess a neighbouring Secret byte by byte.
            let pack = key.starts_with("/registry/") && !key.starts_with(SECRETS);
            chunk.push((key, value));
            if ends {
                root.records = root.records.saturating_add(chunk.len() as u64);
                let id = self.chunk(encode(&chunk).into(), pack).await?;
                self.add_to_index(&mut index, 0, id).await?;
                (chunk, bytes) = (Records::new(), 0);
            }
        }
        self.flush_page(&mut index).await?;
        root.state = index.pages;
        Ok(())
    }

    /// Writes the next chunk of a volume. All-zero chunks are not stored. Fails with [`BackupError::Inconsistent`] if the chunk is
    /// misaligned or out of order.
    pub async fn part(
        &mut self,
        index: &mut Index,
        at: u64,
        data: Bytes,
    ) -> Result<(), BackupError> {
        let fits = at >= index.end && at.is_multiple_of(CHUNK_BYTES as u64);
        let end = at.checked_add(CHUNK_BYTES as u64).filter(|_| fits && data.len() <= CHUNK_BYTES);
        index.end = end.ok_or_else(|| {
            BackupError::Inconsistent(format!("invalid backup chunk at offset {at}"))
        })?;
        if data.iter().all(|byte| *byte == 0) {
            return Ok(());
        }
        let id = self.chunk(data, true).await?;
        self.add_to_index(index, at, id).await
    }

    /// Flushes the index and returns the volume with its written chunks.
    pub async fn volume(
        &mut self,
        mut index: Index,
        volume: Volume,
    ) -> Result<Volume, BackupError> {
        self.flush_page(&mut index).await?;
        Ok(Volume { chunks: index.chunks, pages: index.pages, ..volume })
    }

    /// Copies the entries of failed volumes from the previous backup into the root. An unreadable volume thus keeps its last good data,
    /// however few backups are retained. Corrupt or missing data is skipped; other storage errors are returned.
    pub async fn carry_over(
        &self,
        earlier: Reader<'_>,
        root: &mut BackupManifest,
    ) -> Result<(), BackupError> {
        let Some(before) = unless_lost(earlier.root(None).await)? else { return Ok(()) };
        for volume in before.volumes {
            let mut needed = BTreeSet::new();
            if root.failed.iter().any(|(handle, _)| *handle == volume.handle)
                && unless_lost(earlier.mark(&volume.pages, &mut needed).await)?.is_some()
                && needed.is_subset(&self.stored)
            {
                root.volumes.push(volume);
            }
        }
        Ok(())
    }

    /// Writes the root (the backup's top-level object), which commits the backup.
    pub async fn finish(&mut self, root: &BackupManifest) -> Result<(), BackupError> {
        let (name, contents) =
            (format!("{ROOTS}{}", root.name()), encode(&VersionedManifest::First(root.clone())));
        if contents.len() + 1024 > OBJECT_BYTES_MAX {
            return Err(BackupError::Inconsistent("it has too many volumes".to_owned()));
        }
        self.send(name, contents.into(), false).await
    }

    async fn add_to_index(
        &mut self,
        index: &mut Index,
        at: u64,
        id: ContentId,
    ) -> Result<(), BackupError> {
        index.open.push((at, id));
        index.chunks = index.chunks.saturating_add(1);
        if id.0[0] == 0 || index.open.len() >= PAGE_MAX {
            self.flush_page(index).await?;
        }
        Ok(())
    }

    async fn flush_page(&mut self, index: &mut Index) -> Result<(), BackupError> {
        if !index.open.is_empty() {
            let page = encode(&std::mem::take(&mut index.open));
            index.pages.push(self.chunk(page.into(), false).await?);
        }
        Ok(())
    }

    async fn chunk(&mut self, contents: Bytes, pack: bool) -> Result<ContentId, BackupError> {
        let (key, named) = (self.key.clone(), contents.clone());
        let id = run_blocking(move || Ok(key.id(&named))).await?;
        if !self.stored.contains(&id) {
            self.send(id.name(), contents, pack).await?;
            self.stored.insert(id);
        }
        Ok(id)
    }

    async fn send(&mut self, name: String, contents: Bytes, pack: bool) -> Result<(), BackupError> {
        let (key, sealed_as) = (self.key.clone(), name.clone());
        let sealed = run_blocking(move || Ok(key.seal(&sealed_as, &contents, pack))).await?;
        self.sent_bytes = self.sent_bytes.saturating_add(sealed.len() as u64);
        self.sink.put(&name, sealed).await
    }
}

fn unless_lost<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(BackupError::Empty | BackupError::Missing(_) | BackupError::Damaged(_)) => Ok(None),
        read => read.map(Some),
    }
}

/// Returns `/registry/<group>/<resource>` for an object key, or the first segment of any other key. A chunk never spans two of these.
fn resource(key: &str) -> &str {
    let slashes = if key.starts_with("/registry/") { 3 } else { 1 };
    key.match_indices('/').nth(slashes).map_or(key, |(at, _)| &key[..at])
}
