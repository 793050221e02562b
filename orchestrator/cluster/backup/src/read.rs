//! Backup reader. It verifies that all data that it returns is authentic and is at the right position in the backup.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;

use crate::error::{BackupError, ignore_damage, run_blocking};
use crate::format::{
    BackupManifest, ContentId, Layout, ROOTS, Records, VersionedManifest, Volume, decode,
    revision_of,
};
use crate::{Key, ObjectSource, loose, packed};

/// The most memory that one request and its decoded chunks take.
const REQUEST_BYTES: usize = 6 << 20;

#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub key: &'a Key,
    /// The storage that holds the backups.
    pub storage: &'a dyn ObjectSource,
}

/// Some chunks of a volume.
pub struct Batch {
    /// The offsets and the data, in no particular order.
    pub chunks: Vec<(u64, Bytes)>,
    /// A read from this cursor returns all that follows this batch, and may repeat a little.
    pub cursor: u64,
}

impl<'a> Reader<'a> {
    /// Lists backup names, oldest first.
    pub async fn names(&self) -> Result<Vec<String>, BackupError> {
        let mut sorted = BTreeSet::new();
        for prefix in [ROOTS, packed::ROOTS] {
            let mut listing = self.storage.list(prefix);
            while let Some(object) = listing.try_next().await? {
                let name = object.name.strip_prefix(prefix).unwrap_or_default();
                sorted.extend(revision_of(name).map(|revision| (revision, name.to_owned())));
            }
        }
        Ok(sorted.into_iter().map(|(_, name)| name).collect())
    }

    /// Reads the root (top-level object) of the named backup, or of the latest backup if no name is given.
    pub async fn root(&self, name: Option<&str>) -> Result<BackupManifest, BackupError> {
        let name = match name {
            Some(name) => name.to_owned(),
            None => self.names().await?.pop().ok_or(BackupError::Empty)?,
        };
        let root: VersionedManifest = match self.decode(format!("{ROOTS}{name}")).await {
            Err(error) if error.is_damage() => {
                ignore_damage(self.decode(format!("{}{name}", packed::ROOTS)).await)?
                    .ok_or(error)?
            }
            root => root?,
        };
        Ok(root.into())
    }

    /// Streams the state records in batches, in key order.
    #[must_use]
    pub fn state(self, root: &BackupManifest) -> BoxStream<'a, Result<Records, BackupError>> {
        let batches = match root.layout {
            Layout::Loose => loose::read_batches(self, root.state.clone(), 0),
            Layout::Packed => {
                stream::iter(root.state.clone()).then(move |page| self.read_sorted(page)).boxed()
            }
        };
        flatten(batches).map(|chunk| decode("the state", &chunk?.1)).boxed()
    }

    async fn read_sorted(self, page: ContentId) -> Result<Batch, BackupError> {
        let mut chunks: Vec<_> =
            flatten(packed::read::read_batches(self, vec![page], 0, 0)).try_collect().await?;
        chunks.sort_by_key(|(offset, _)| *offset);
        Ok(Batch { chunks, cursor: 0 })
    }

    /// Streams a volume's non-zero chunks with their offsets. Only the loose layout has them in order.
    #[must_use]
    pub fn parts(self, volume: &Volume) -> BoxStream<'a, Result<(u64, Bytes), BackupError>> {
        flatten(self.batches(volume, 0))
    }

    /// Streams a volume from a [cursor](Batch::cursor), or from its start for 0. The stream continues after an error.
    #[must_use]
    pub fn batches(
        self,
        volume: &Volume,
        cursor: u64,
    ) -> BoxStream<'a, Result<Batch, BackupError>> {
        match volume.layout {
            Layout::Loose => loose::read_batches(self, volume.pages.clone(), cursor),
            Layout::Packed => packed::read::read_batches(self, volume.pages.clone(), cursor, 0),
        }
    }

    /// The number of requests in flight.
    pub(crate) fn concurrency(&self) -> usize {
        (self.storage.buffer_bytes() / REQUEST_BYTES).clamp(2, 16)
    }

    pub(crate) async fn decode<T: DeserializeOwned + Send + 'static>(
        self,
        name: String,
    ) -> Result<T, BackupError> {
        let contents = self.open(name.clone()).await?;
        run_blocking(move || decode(&name, &contents)).await
    }

    pub(crate) async fn open(&self, name: String) -> Result<Vec<u8>, BackupError> {
        let sealed = self.storage.get(&name).await?;
        let key = self.key.clone();
        run_blocking(move || key.open(&name, sealed)).await
    }
}

fn flatten(
    batches: BoxStream<'_, Result<Batch, BackupError>>,
) -> BoxStream<'_, Result<(u64, Bytes), BackupError>> {
    batches.map_ok(|batch| stream::iter(batch.chunks).map(Ok)).try_flatten().boxed()
}
