//! Backup reader. It verifies that all data that it returns is authentic and is at the right position in the backup.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;

use crate::error::{BackupError, ignore_damage, run_blocking};
use crate::format::{
    BackupManifest, ContentId, Layout, ROOTS, Records, Volume, decode, revision_of,
};
use crate::protection::list_roots;
use crate::series::{self, ListedBackup};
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
    /// Lists the backup names in the order of their revisions.
    pub async fn names(&self) -> Result<Vec<String>, BackupError> {
        let roots = list_roots(self.storage).await?.into_iter();
        let sorted: BTreeSet<_> =
            roots.map(|root| (revision_of(&root.backup), root.backup)).collect();
        Ok(sorted.into_iter().map(|(_, name)| name).collect())
    }

    /// Lists the backups in the order of their revisions, with their provenance. This reads every root.
    pub async fn list(self) -> Result<Vec<ListedBackup>, BackupError> {
        let backups = stream::iter(self.names().await?).map(|name| self.describe(name));
        backups.buffered(self.concurrency()).try_collect().await
    }

    async fn describe(self, name: String) -> Result<ListedBackup, BackupError> {
        let provenance = match self.read_root(&name).await {
            Ok(root) => root.provenance,
            // The backup stays listed, so that an older one is never taken for the latest.
            Err(BackupError::Unknown(_)) => None,
            Err(error) if error.is_damage() => None,
            Err(error) => return Err(error),
        };
        Ok(ListedBackup { name, provenance })
    }

    /// Reads the root (top-level object) of the named backup. Without a name, reads the latest of the newest
    /// [series](crate::series).
    pub async fn root(&self, name: Option<&str>) -> Result<BackupManifest, BackupError> {
        if let Some(name) = name {
            return self.read_root(name).await;
        }
        let newest = series::list(&self.list().await?, None).pop().ok_or(BackupError::Empty)?;
        self.read_root(&newest.latest).await
    }

    /// Reads either of the two copies of a root, or else one that [protects](crate::protection) the backup.
    async fn read_root(self, name: &str) -> Result<BackupManifest, BackupError> {
        let error = match self.decode_root(format!("{ROOTS}{name}")).await {
            Err(error) if error.is_damage() => error,
            root => return root,
        };
        if let Some(root) =
            ignore_damage(self.decode_root(format!("{}{name}", packed::ROOTS)).await)?
        {
            return Ok(root);
        }
        for copy in list_roots(self.storage).await? {
            if copy.backup == name
                && copy.protection.is_some()
                && let Some(root) = ignore_damage(self.decode_root(copy.object).await)?
            {
                return Ok(root);
            }
        }
        Err(error)
    }

    async fn decode_root(self, name: String) -> Result<BackupManifest, BackupError> {
        let contents = self.open(name.clone()).await?;
        run_blocking(move || BackupManifest::decode(&name, &contents)).await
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
