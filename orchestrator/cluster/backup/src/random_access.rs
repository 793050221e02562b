//! Reads parts of a volume in a backup, and downloads only those.

use std::collections::{BTreeMap, VecDeque};

use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::Reader;
use crate::error::BackupError;
use crate::format::{CHUNK_BYTES, ChunkIndex, ContentId, Layout, Volume};
use crate::packed::page::{PAGE_SPAN, Page};
use crate::packed::{self, PAGES};

/// Data is read in aligned windows, each of which is one chunk of the loose layout.
const WINDOW_BYTES: u64 = CHUNK_BYTES as u64;
const CACHED_WINDOWS: usize = 24;

pub struct VolumeReader<'a> {
    reader: Reader<'a>,
    bytes: u64,
    /// By offset. A volume has only the entries of its own layout.
    loose_chunks: BTreeMap<u64, ContentId>,
    pages: BTreeMap<u64, Page>,
    /// The offsets and contents of the windows, the last used first.
    cache: VecDeque<(u64, Vec<u8>)>,
}

impl<'a> VolumeReader<'a> {
    /// Downloads the volume's index.
    pub async fn open(reader: Reader<'a>, volume: &Volume) -> Result<Self, BackupError> {
        let ids = stream::iter(&volume.pages);
        let mut loose_chunks = BTreeMap::new();
        let mut pages = BTreeMap::new();
        if volume.layout == Layout::Loose {
            let indexes = ids.map(|id| reader.decode::<ChunkIndex>(id.name()));
            loose_chunks.extend(indexes.buffered(reader.concurrency()).try_concat().await?);
        } else {
            let decoded = ids.map(|id| reader.decode::<Page>(id.name_under(PAGES)));
            let decoded = decoded.buffered(reader.concurrency()).map_ok(|page| (page.offset, page));
            pages = decoded.try_collect().await?;
        }
        Ok(Self { reader, bytes: volume.bytes, loose_chunks, pages, cache: VecDeque::new() })
    }

    pub async fn read_at(
        &mut self,
        mut buffer: &mut [u8],
        mut offset: u64,
    ) -> Result<(), BackupError> {
        if offset.saturating_add(buffer.len() as u64) > self.bytes {
            return Err(BackupError::Inconsistent(
                "a file system refers beyond its volume".to_owned(),
            ));
        }
        while !buffer.is_empty() {
            let position = offset % WINDOW_BYTES;
            let window = &self.load(offset.saturating_sub(position)).await?[position as usize..];
            let (part, rest) = buffer.split_at_mut(buffer.len().min(window.len()));
            part.copy_from_slice(&window[..part.len()]);
            offset = offset.saturating_add(part.len() as u64);
            buffer = rest;
        }
        Ok(())
    }

    async fn load(&mut self, start: u64) -> Result<&[u8], BackupError> {
        let position = self.cache.iter().position(|(offset, _)| *offset == start);
        let window = match position.and_then(|position| self.cache.remove(position)) {
            Some(cached) => cached,
            None => (start, self.download(start).await?),
        };
        self.cache.push_front(window);
        self.cache.truncate(CACHED_WINDOWS);
        Ok(&self.cache[0].1)
    }

    async fn download(&self, start: u64) -> Result<Vec<u8>, BackupError> {
        let range = start..start.saturating_add(WINDOW_BYTES);
        let mut chunks = match self.pages.get(&start.saturating_sub(start % PAGE_SPAN)) {
            Some(page) => packed::read::read_range(self.reader, page, &range).await?,
            None => Vec::new(),
        };
        for (offset, id) in self.loose_chunks.range(range) {
            chunks.push((*offset, self.reader.open(id.name()).await?.into()));
        }
        let mut window = vec![0; CHUNK_BYTES];
        for (offset, data) in chunks {
            let rest = &mut window[offset.saturating_sub(start) as usize..];
            let misplaced = || BackupError::Inconsistent("a chunk is not aligned".to_owned());
            rest.get_mut(..data.len()).ok_or_else(misplaced)?.copy_from_slice(&data);
        }
        Ok(window)
    }
}
