//! The backup writer. It cuts the state and the volumes into chunks, for either layout.
//!
//! The boundaries of the state's chunks depend on the keys, so adding a record changes one chunk.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::TryStreamExt as _;
use ring::digest::{SHA256, digest};

use crate::error::{BackupError, ignore_damage};
use crate::format::{
    BackupManifest, CHUNK_BYTES, ContentId, Layout, ROOTS, Records, Volume, encode, revision_of,
};
use crate::loose::LooseWriter;
use crate::packed::write::PackWriter;
use crate::{Key, ObjectSink, Repository, packed};

/// Average number of records per chunk. Chunks thus have tens of KiB, which is what a worker rewrites when one object
/// changes.
const RECORDS_IN_CHUNK: u8 = 32;
/// Key prefix of Events, which are excluded from backups because they are short-lived and change constantly.
const EVENTS: &str = "/registry/core/events/";
const SECRETS: &str = "/registry/core/secrets/";

pub struct Writer<'a> {
    backend: Backend<'a>,
    /// The number of chunks in the open volume.
    chunks: u64,
    /// The end of its last part.
    end: u64,
}

enum Backend<'a> {
    Loose(LooseWriter<'a>),
    Packed(Box<PackWriter>),
}

impl<'a> Writer<'a> {
    /// Creates a writer for a backup that stands alone, in the loose layout.
    #[must_use]
    pub fn new(key: &'a Key, sink: &'a dyn ObjectSink) -> Self {
        Self { backend: Backend::Loose(LooseWriter::new(key, sink)), chunks: 0, end: 0 }
    }

    /// Creates a writer for the backup of this store revision. It reuses the chunks of the latest backup and of
    /// unfinished ones.
    pub async fn open(
        repository: &Repository,
        revision: u64,
        now: jiff::Timestamp,
    ) -> Result<Self, BackupError> {
        let writer = PackWriter::open(repository.clone(), revision, now).await?;
        Ok(Self { backend: Backend::Packed(Box::new(writer)), chunks: 0, end: 0 })
    }

    /// Writes the store's records, which must be in key order, and adds them to the manifest `root`. Skips Events.
    pub async fn state(
        &mut self,
        root: &mut BackupManifest,
        mut records: impl Iterator<Item = (String, Bytes)>,
    ) -> Result<(), BackupError> {
        let is_kept = |(key, _): &(String, Bytes)| !key.starts_with(EVENTS);
        let mut chunk = Records::new();
        let mut bytes = 0;
        let mut next = records.find(is_kept);
        while let Some((key, value)) = next {
            next = records.find(is_kept);
            bytes += key.len() + value.len();
            // Boundaries depend on the resource and on the key's hash, so that unchanged records form the same chunks
            // in the next backup.
            let ends_chunk = next
                .as_ref()
                .is_none_or(|(next, _)| resource_prefix(next) != resource_prefix(&key))
                || digest(&SHA256, key.as_bytes()).as_ref()[0].is_multiple_of(RECORDS_IN_CHUNK)
                || bytes >= CHUNK_BYTES;
            // With compression, an attacker who can write one Secret and observe sizes could guess a neighbouring
            // Secret byte by byte.
            let may_compress = key.starts_with("/registry/") && !key.starts_with(SECRETS);
            chunk.push((key, value));
            if ends_chunk {
                root.records = root.records.saturating_add(chunk.len() as u64);
                let contents = encode(&std::mem::take(&mut chunk)).into();
                bytes = 0;
                match &mut self.backend {
                    Backend::Loose(writer) => writer.add(0, contents, may_compress).await?,
                    Backend::Packed(writer) => writer.add_state(contents, may_compress).await?,
                }
            }
        }
        root.state = self.take_pages().await?;
        root.layout = self.layout();
        Ok(())
    }

    /// Writes the next part of a volume, of up to 1 MiB. Chunks of zeroes are not stored. Fails with
    /// [`BackupError::Inconsistent`] if the part is misaligned or out of order.
    pub async fn part(&mut self, mut offset: u64, mut data: Bytes) -> Result<(), BackupError> {
        let chunk_bytes =
            if self.layout() == Layout::Loose { CHUNK_BYTES } else { packed::CHUNK_BYTES };
        if offset < self.end
            || !offset.is_multiple_of(chunk_bytes as u64)
            || data.len() > CHUNK_BYTES
        {
            return Err(BackupError::Inconsistent(format!(
                "invalid backup chunk at offset {offset}"
            )));
        }
        self.end = offset.saturating_add(data.len().max(1) as u64);
        while !data.is_empty() {
            let chunk = data.split_to(data.len().min(chunk_bytes));
            if !crate::wire::is_zero(&chunk) {
                self.chunks = self.chunks.saturating_add(1);
                match &mut self.backend {
                    Backend::Loose(writer) => writer.add(offset, chunk, true).await?,
                    Backend::Packed(writer) => writer.add(offset, chunk, true).await?,
                }
            }
            offset = offset.saturating_add(chunk_bytes as u64);
        }
        Ok(())
    }

    /// Ends the open volume, and returns it with its chunks. A volume that could not be read to its end must be ended
    /// too.
    pub async fn volume(&mut self, volume: Volume) -> Result<Volume, BackupError> {
        self.end = 0;
        let chunks = std::mem::take(&mut self.chunks);
        Ok(Volume { chunks, pages: self.take_pages().await?, layout: self.layout(), ..volume })
    }

    /// Returns the previous backup's entry for a volume that never changes, if all its data is still there.
    pub async fn reuse(&mut self, handle: &str) -> Result<Option<Volume>, BackupError> {
        let Backend::Packed(writer) = &mut self.backend else { return Ok(None) };
        let Some(volume) = writer.find_previous(handle) else { return Ok(None) };
        let is_usable = volume.layout == Layout::Packed
            && ignore_damage(writer.adopt(&volume).await)?.is_some();
        Ok(is_usable.then_some(volume))
    }

    /// Adds the latest complete copy of each volume that could not be read, so that pruning never removes its last one.
    /// Volumes that were captured together come from one backup, unless none has them all complete.
    pub async fn carry_over(
        &mut self,
        repository: &Repository,
        root: &mut BackupManifest,
    ) -> Result<(), BackupError> {
        let mut wanted: BTreeSet<String> =
            root.failed.iter().map(|(handle, _)| handle.clone()).collect();
        let mut names =
            if wanted.is_empty() { Vec::new() } else { repository.reader().names().await? };
        names.retain(|name| revision_of(name) < Some(root.revision));
        // Search the backups twice, newest first: for volumes that were captured together, and then for single ones.
        let searches: Vec<(bool, &String)> = [true, false]
            .into_iter()
            .flat_map(|together| names.iter().rev().map(move |name| (together, name)))
            .collect();
        for (together, name) in searches {
            if wanted.is_empty() {
                break;
            }
            let Some(earlier) = ignore_damage(repository.reader().root(Some(name)).await)? else {
                continue;
            };
            let mut groups = BTreeMap::<_, Vec<Volume>>::new();
            for volume in
                earlier.volumes.into_iter().filter(|volume| wanted.contains(&volume.handle))
            {
                let scope = if together { &volume.node } else { &volume.handle };
                groups.entry((volume.taken, scope.clone())).or_default().push(volume);
            }
            for group in groups.into_values() {
                for volume in
                    ignore_damage(self.adopt_all(repository, group).await)?.unwrap_or_default()
                {
                    wanted.remove(&volume.handle);
                    root.volumes.push(volume);
                }
            }
        }
        Ok(())
    }

    /// Makes volumes of an earlier backup part of this one, and returns their new manifest entries. Packed data is
    /// referenced where this backup is packed too; any other is copied.
    async fn adopt_all(
        &mut self,
        repository: &Repository,
        mut group: Vec<Volume>,
    ) -> Result<Vec<Volume>, BackupError> {
        for volume in &mut group {
            if let Backend::Packed(writer) = &mut self.backend
                && volume.layout == Layout::Packed
            {
                writer.adopt(volume).await?;
                continue;
            }
            let copied = self.copy(repository, volume).await;
            // End the volume even if the copy has failed, so that the next one starts afresh.
            *volume = self.volume(volume.clone()).await?;
            copied?;
        }
        Ok(group)
    }

    /// Copies a volume out of the loose layout, whose chunks an older release would prune after a rollback.
    async fn copy(&mut self, repository: &Repository, volume: &Volume) -> Result<(), BackupError> {
        let mut parts = repository.reader().parts(volume);
        while let Some((offset, data)) = parts.try_next().await? {
            self.part(offset, data).await?;
        }
        Ok(())
    }

    /// Waits for all uploads, and checks that the storage has every pack that the backup needs.
    pub async fn flush(&mut self) -> Result<(), BackupError> {
        match &mut self.backend {
            Backend::Loose(_) => Ok(()),
            Backend::Packed(writer) => writer.flush().await,
        }
    }

    /// Writes the root (the backup's top-level object), which commits the backup.
    pub async fn finish(&mut self, root: &BackupManifest) -> Result<(), BackupError> {
        match &mut self.backend {
            Backend::Loose(writer) => {
                writer.send(format!("{ROOTS}{}", root.name()), root.encode()?.into(), false).await
            }
            Backend::Packed(writer) => writer.commit(root).await,
        }
    }

    fn layout(&self) -> Layout {
        match self.backend {
            Backend::Loose(_) => Layout::Loose,
            Backend::Packed(_) => Layout::Packed,
        }
    }

    async fn take_pages(&mut self) -> Result<Vec<ContentId>, BackupError> {
        match &mut self.backend {
            Backend::Loose(writer) => writer.take_pages().await,
            Backend::Packed(writer) => writer.take_pages().await,
        }
    }
}

/// Returns `/registry/<group>/<resource>` for an object key, or the first segment of any other key. All records in a
/// chunk have the same prefix.
fn resource_prefix(key: &str) -> &str {
    let slashes = if key.starts_with("/registry/") { 3 } else { 1 };
    key.match_indices('/').nth(slashes).map_or(key, |(index, _)| &key[..index])
}
