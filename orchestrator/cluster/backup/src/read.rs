//! Backup reader. It verifies that all data that it returns is authentic and is at the right position in the backup.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use serde::de::IgnoredAny;

use crate::error::{BackupError, run_blocking};
use crate::format::{
    BackupManifest, ChunkIndex, ContentId, ROOTS, Records, VersionedManifest, Volume, decode,
    revision_of,
};
use crate::key::Key;
use crate::object_store::ObjectSource;

/// Number of chunks read ahead to hide bucket latency. Each uses 1 MiB.
const READ_AHEAD: usize = 4;

#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub key: &'a Key,
    /// The storage that holds the backups.
    pub storage: &'a dyn ObjectSource,
}

/// The amount of data that a dry-run restore (rehearsal) has verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Number of state records.
    pub records: u64,
    /// Volume bytes, excluding all-zero chunks.
    pub bytes: u64,
}

impl<'a> Reader<'a> {
    /// Lists backup names, oldest first.
    pub async fn names(&self) -> Result<Vec<String>, BackupError> {
        let listed = self.storage.list(ROOTS).await?;
        let names = listed.iter().filter_map(|name| name.strip_prefix(ROOTS));
        let sorted: BTreeSet<_> = names.filter_map(|it| Some((revision_of(it)?, it))).collect();
        Ok(sorted.into_iter().map(|(_, name)| name.to_owned()).collect())
    }

    /// Reads the root (top-level object) of the named backup, or of the latest backup if no name is given.
    pub async fn root(&self, name: Option<&str>) -> Result<BackupManifest, BackupError> {
        let name = match name {
            Some(name) => format!("{ROOTS}{name}"),
            None => format!("{ROOTS}{}", self.names().await?.pop().ok_or(BackupError::Empty)?),
        };
        let VersionedManifest::First(root) = decode(&name, &self.open(name.clone()).await?)?;
        Ok(root)
    }

    /// Streams the state records in batches.
    #[must_use]
    pub fn state(self, root: &BackupManifest) -> BoxStream<'a, Result<Records, BackupError>> {
        self.chunks(root.state.clone()).map(|chunk| decode("the state", &chunk?.1)).boxed()
    }

    /// Streams a volume's non-zero chunks in order, with their offsets.
    #[must_use]
    pub fn parts(self, volume: &Volume) -> BoxStream<'a, Result<(u64, Vec<u8>), BackupError>> {
        self.chunks(volume.pages.clone())
    }

    /// Reads and verifies everything that a restore needs, discarding the data. Returns the first error that would fail a restore.
    pub async fn rehearse(&self, root: &BackupManifest) -> Result<VerifyReport, BackupError> {
        let wrong = |what: String| Err(BackupError::Inconsistent(what));
        let (mut read, mut state) = (VerifyReport::default(), self.state(root));
        let places = root.volumes.iter().map(|it| (it.node.clone(), it.node.clone()));
        let places: BTreeMap<String, String> = places.collect();
        let moving = crate::restore::ObjectRewriter::new(root, &places);
        while let Some(records) = state.try_next().await? {
            for (key, value) in records {
                let is_object = key.starts_with("/registry/");
                if is_object && serde_json::from_slice::<IgnoredAny>(&value).is_err() {
                    return wrong(format!("{key} is not valid JSON"));
                }
                moving.rewrite(key, value)?;
                read.records = read.records.saturating_add(1);
            }
        }
        if read.records != root.records {
            return wrong(format!("found {} records, expected {}", read.records, root.records));
        }
        for volume in &root.volumes {
            let (mut parts, mut count) = (self.parts(volume), 0_u64);
            while let Some((at, data)) = parts.try_next().await? {
                if at.saturating_add(data.len() as u64) > volume.bytes {
                    return wrong(format!("volume {} has data beyond its end", volume.handle));
                }
                read.bytes = read.bytes.saturating_add(data.len() as u64);
                count = count.saturating_add(1);
            }
            if count != volume.chunks {
                return wrong(format!(
                    "volume {} has {count} chunks, expected {}",
                    volume.handle, volume.chunks
                ));
            }
        }
        Ok(read)
    }

    /// Marks these index pages and their chunks as referenced.
    pub(crate) async fn mark(
        &self,
        pages: &[ContentId],
        needed: &mut BTreeSet<ContentId>,
    ) -> Result<(), BackupError> {
        for page in pages {
            needed.extend(self.page(*page).await?.into_iter().map(|(_, id)| id));
            needed.insert(*page);
        }
        Ok(())
    }

    fn chunks(self, pages: Vec<ContentId>) -> BoxStream<'a, Result<(u64, Vec<u8>), BackupError>> {
        let pages = stream::iter(pages).then(move |id| async move { self.page(id).await });
        let entries = pages.map_ok(|page| stream::iter(page).map(Ok::<_, BackupError>));
        let read =
            move |(at, id): (u64, ContentId)| async move { Ok((at, self.open(id.name()).await?)) };
        entries.try_flatten().map_ok(read).try_buffered(READ_AHEAD).boxed()
    }

    async fn page(&self, id: ContentId) -> Result<ChunkIndex, BackupError> {
        decode(&id.name(), &self.open(id.name()).await?)
    }

    async fn open(&self, name: String) -> Result<Vec<u8>, BackupError> {
        let (key, sealed) = (self.key.clone(), self.storage.get(&name).await?);
        run_blocking(move || key.open(&name, sealed)).await
    }
}
