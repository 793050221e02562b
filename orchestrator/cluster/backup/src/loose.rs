//! Writing and reading of the [loose layout](crate::format).
//!
//! The boundaries of index pages depend on the content, so adding a record changes one chunk and one index page.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};

use crate::error::{BackupError, run_blocking};
use crate::format::{ChunkIndex, ContentId};
use crate::{Batch, Key, ObjectSink, Reader};

/// Maximum entries per index page. A page normally ends at a chunk ID that qualifies (1 in 256), but a run of identical
/// chunks may have none.
const PAGE_MAX: usize = 4096;
/// The number of chunk IDs that a writer remembers, in about 6 MiB. Later chunks are sent each time that they occur.
const REMEMBERED_MAX: usize = 1 << 17;

pub(crate) struct LooseWriter<'a> {
    key: &'a Key,
    sink: &'a dyn ObjectSink,
    sent: BTreeSet<ContentId>,
    pages: Vec<ContentId>,
    page: ChunkIndex,
}

impl<'a> LooseWriter<'a> {
    pub(crate) fn new(key: &'a Key, sink: &'a dyn ObjectSink) -> Self {
        Self { key, sink, sent: BTreeSet::new(), pages: Vec::new(), page: Vec::new() }
    }

    pub(crate) async fn add(
        &mut self,
        offset: u64,
        contents: Bytes,
        may_compress: bool,
    ) -> Result<(), BackupError> {
        let id = self.write_chunk(contents, may_compress).await?;
        self.page.push((offset, id));
        if id.0[0] == 0 || self.page.len() >= PAGE_MAX {
            self.flush_page().await?;
        }
        Ok(())
    }

    /// Returns the pages of the chunks since the last call.
    pub(crate) async fn take_pages(&mut self) -> Result<Vec<ContentId>, BackupError> {
        self.flush_page().await?;
        Ok(std::mem::take(&mut self.pages))
    }

    async fn flush_page(&mut self) -> Result<(), BackupError> {
        if !self.page.is_empty() {
            let page = crate::format::encode(&std::mem::take(&mut self.page));
            let id = self.write_chunk(page.into(), false).await?;
            self.pages.push(id);
        }
        Ok(())
    }

    /// Writes a chunk as an object named by its content ID, unless it is remembered as sent, and returns the ID.
    async fn write_chunk(
        &mut self,
        contents: Bytes,
        may_compress: bool,
    ) -> Result<ContentId, BackupError> {
        let key = self.key.clone();
        let hashed = contents.clone();
        let id = run_blocking(move || Ok(key.id(&hashed))).await?;
        if !self.sent.contains(&id) {
            self.send(id.name(), contents, may_compress).await?;
        }
        if self.sent.len() < REMEMBERED_MAX {
            self.sent.insert(id);
        }
        Ok(id)
    }

    pub(crate) async fn send(
        &self,
        name: String,
        contents: Bytes,
        may_compress: bool,
    ) -> Result<(), BackupError> {
        let key = self.key.clone();
        let sealed_as = name.clone();
        let sealed =
            run_blocking(move || Ok(key.seal(&sealed_as, &contents, may_compress))).await?;
        self.sink.put(&name, sealed.into()).await
    }
}

/// Streams the chunks in order. The cursor is an offset.
pub(crate) fn read_batches(
    reader: Reader<'_>,
    pages: Vec<ContentId>,
    cursor: u64,
) -> BoxStream<'_, Result<Batch, BackupError>> {
    let pages = stream::iter(pages).then(move |id| reader.decode::<ChunkIndex>(id.name()));
    let entries = pages.map_ok(move |mut page| {
        page.retain(|(offset, _)| *offset >= cursor);
        stream::iter(page).map(Ok::<_, BackupError>)
    });
    let read = move |(offset, id): (u64, ContentId)| async move {
        let data = reader.open(id.name()).await?;
        Ok(Batch { chunks: vec![(offset, data.into())], cursor: offset.saturating_add(1) })
    };
    entries.try_flatten().map_ok(read).try_buffered(reader.concurrency()).boxed()
}
