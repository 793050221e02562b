//! The writer of the packed layout.
//!
//! ```text
//!   chunks ──► batches ──► threads: hash, look up, encrypt if new ──► in order: open pack and open page ──► uploads
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::task::JoinHandle;

use super::index::{Location, SharedIndex};
use super::pack::{Codec, PackBuilder, SLOTS_MAX};
use super::page::{Entry, HashedPage, PAGE_SPAN, to_size};
use super::reuse::Reusable;
use super::upload::Uploader;
use super::{CHUNK_BYTES, ChunkId, HASHES, PAGES, PackId, ROOTS, count_minutes, draw_random};
use crate::error::{BackupError, run_blocking};
use crate::format::{self, BackupManifest, ContentId, Volume, encode};
use crate::{Key, Repository};

const BATCH_BYTES: usize = 1 << 20;
/// A reader holds one page of the state in memory, to put it in order.
const STATE_PAGE_BYTES: usize = 4 << 20;

struct Chunk {
    offset: u64,
    contents: Vec<u8>,
    may_compress: bool,
}

struct EncodedChunk {
    offset: u64,
    id: ChunkId,
    data: ChunkData,
}

enum ChunkData {
    Stored(Location),
    New(Vec<u8>),
}

pub(crate) struct PackWriter {
    repository: Repository,
    reusable: Reusable,
    uploader: Uploader,
    batch: Vec<Chunk>,
    batch_bytes: usize,
    encoders: VecDeque<JoinHandle<Result<Vec<EncodedChunk>, BackupError>>>,
    pack_id: PackId,
    pack: PackBuilder,
    page_offset: u64,
    page: Vec<Entry>,
    pages: Vec<ContentId>,
    /// The chunks of the state get offsets only to keep their order.
    state_offset: u64,
    state_page_bytes: usize,
}

impl PackWriter {
    pub(crate) async fn open(
        repository: Repository,
        revision: u64,
        now: jiff::Timestamp,
    ) -> Result<Self, BackupError> {
        Ok(Self {
            reusable: Reusable::load(&repository, revision).await?,
            uploader: Uploader::new(repository.store.clone()),
            repository,
            batch: Vec::new(),
            batch_bytes: 0,
            encoders: VecDeque::new(),
            pack_id: PackId {
                revision,
                minute: count_minutes(now),
                number: u32::from_le_bytes(draw_random()) / 2,
            },
            pack: PackBuilder::default(),
            page_offset: 0,
            page: Vec::new(),
            pages: Vec::new(),
            state_offset: 0,
            state_page_bytes: 0,
        })
    }

    pub(crate) async fn add_state(
        &mut self,
        contents: Bytes,
        may_compress: bool,
    ) -> Result<(), BackupError> {
        self.state_offset = self.state_offset.saturating_add(CHUNK_BYTES as u64);
        if self.state_page_bytes >= STATE_PAGE_BYTES {
            self.state_offset = self.state_offset.next_multiple_of(PAGE_SPAN);
            self.state_page_bytes = 0;
        }
        self.state_page_bytes += contents.len();
        self.add(self.state_offset, contents, may_compress).await
    }

    /// Queues a chunk at this offset of the volume. A full batch is hashed, compressed and encrypted in the background,
    /// by a limited number of encoders.
    pub(crate) async fn add(
        &mut self,
        offset: u64,
        contents: Bytes,
        may_compress: bool,
    ) -> Result<(), BackupError> {
        self.batch_bytes += contents.len() + size_of::<Chunk>();
        // The copy frees the larger buffer of which `contents` is a part.
        self.batch.push(Chunk { offset, contents: contents.to_vec(), may_compress });
        if self.batch_bytes >= BATCH_BYTES {
            self.start_encoder();
            self.collect_encoders((self.repository.reader().concurrency() - 1).min(4)).await?;
        }
        Ok(())
    }

    /// Returns the pages of the chunks since the last call. Each volume gets its own packs, which are then freed with
    /// it.
    pub(crate) async fn take_pages(&mut self) -> Result<Vec<ContentId>, BackupError> {
        self.start_encoder();
        self.collect_encoders(0).await?;
        self.flush_pack().await?;
        self.flush_page().await?;
        Ok(std::mem::take(&mut self.pages))
    }

    pub(crate) fn find_previous(&self, handle: &str) -> Option<Volume> {
        self.reusable.previous.volumes.iter().find(|volume| volume.handle == handle).cloned()
    }

    /// Prepares to refer to a volume of an earlier backup. Fails with the damage that shows without reading its chunks.
    pub(crate) async fn adopt(&mut self, volume: &Volume) -> Result<(), BackupError> {
        self.reusable.catalog.require(self.repository.reader(), volume).await
    }

    pub(crate) async fn flush(&mut self) -> Result<(), BackupError> {
        self.uploader.finish_all().await?;
        self.reusable.catalog.confirm_needed(&*self.repository.store).await
    }

    pub(crate) async fn commit(&mut self, root: &BackupManifest) -> Result<(), BackupError> {
        if root.revision != self.pack_id.revision {
            return Err(BackupError::Inconsistent("its packs have another revision".to_owned()));
        }
        self.flush().await?;
        self.confirm_pages(root).await?;
        for prefix in [ROOTS, format::ROOTS] {
            self.upload(format!("{prefix}{}", root.name()), root.encode()?).await?;
            self.uploader.finish_all().await?;
        }
        Ok(())
    }

    async fn confirm_pages(&self, root: &BackupManifest) -> Result<(), BackupError> {
        let mut unlisted: BTreeSet<String> =
            root.list_pages().iter().map(|id| id.name_under(PAGES)).collect();
        let mut listing = self.repository.store.list(PAGES);
        while let Some(object) = listing.try_next().await? {
            unlisted.remove(&object.name);
        }
        for name in unlisted {
            self.repository.store.get(&name).await?;
        }
        Ok(())
    }

    fn start_encoder(&mut self) {
        let key = self.repository.key.clone();
        let index = self.reusable.index.clone();
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        self.encoders
            .push_back(tokio::task::spawn_blocking(move || encode_batch(&key, &index, batch)));
    }

    /// Stores the results of the oldest encoders, until only `remaining` run.
    async fn collect_encoders(&mut self, remaining: usize) -> Result<(), BackupError> {
        while self.encoders.len() > remaining
            && let Some(encoder) = self.encoders.pop_front()
        {
            let mut added = BTreeMap::new();
            for EncodedChunk { offset, id, data } in
                encoder.await.map_err(|_| BackupError::Abandoned)??
            {
                let location = match data {
                    ChunkData::Stored(location) => location,
                    ChunkData::New(sealed) => self.store_chunk(id, &sealed, &mut added).await?,
                };
                self.add_to_page(offset, id, location).await?;
            }
            self.reusable.index.extend(added.into_iter().collect()).await?;
        }
        Ok(())
    }

    /// Appends an encrypted chunk to the open pack, which is uploaded when it is full, and returns its location.
    /// `added` has the chunks of this batch, which are not in the index yet.
    async fn store_chunk(
        &mut self,
        id: ChunkId,
        sealed: &[u8],
        added: &mut BTreeMap<ChunkId, Location>,
    ) -> Result<Location, BackupError> {
        // The same chunk may have been stored since the encoder looked it up.
        if let Some(location) =
            added.get(&id).copied().or_else(|| self.reusable.index.read().find_recent(&id))
        {
            return Ok(location);
        }
        if self.pack.slots.is_empty() {
            self.reusable.catalog.add(self.pack_id, 0)?;
            self.pack.body.reserve(self.uploader.pack_bytes() + 2 * CHUNK_BYTES);
        }
        let pack = (self.reusable.catalog.packs.len() - 1) as u32;
        let location =
            Location { pack, slot: self.pack.add(id, sealed), size: to_size(sealed.len()) };
        added.insert(id, location);
        if self.pack.body.len() >= self.uploader.pack_bytes() || self.pack.slots.len() >= SLOTS_MAX
        {
            self.flush_pack().await?;
        }
        Ok(location)
    }

    /// Records a chunk's location in the page, the index of one [`PAGE_SPAN`] of the volume, and marks its pack as
    /// needed. First flushes the page if the offset lies outside it.
    async fn add_to_page(
        &mut self,
        offset: u64,
        id: ChunkId,
        location: Location,
    ) -> Result<(), BackupError> {
        let page_offset = offset & !(PAGE_SPAN - 1);
        if page_offset != self.page_offset {
            self.flush_page().await?;
            self.page_offset = page_offset;
        }
        let pack = &mut self.reusable.catalog.packs[location.pack as usize];
        pack.is_needed = true;
        let position = ((offset % PAGE_SPAN) as usize / CHUNK_BYTES) as u16;
        self.page.push(Entry {
            pack: pack.id,
            slot: location.slot,
            position,
            id,
            size: location.size,
        });
        Ok(())
    }

    async fn flush_pack(&mut self) -> Result<(), BackupError> {
        if self.pack.slots.is_empty() {
            return Ok(());
        }
        let key = self.repository.key.clone();
        let id = self.pack_id;
        let pack = std::mem::take(&mut self.pack);
        self.pack_id.number = id.number.saturating_add(1);
        let sealed = run_blocking(move || Ok(pack.finish(&key, id))).await?;
        self.uploader.start(id.name(), sealed).await
    }

    /// Ends the current page (an index of chunks) and appends its ID to the volume's. Uploads it, with and without its
    /// chunks' hashes, unless an identical page is stored.
    async fn flush_page(&mut self) -> Result<(), BackupError> {
        if self.page.is_empty() {
            return Ok(());
        }
        let offset = self.page_offset;
        let entries = std::mem::take(&mut self.page);
        let hashed = run_blocking(move || Ok(HashedPage::build(offset, entries))).await?;
        let hash = hashed.page.hash(&self.repository.key);
        if !self.reusable.pages.contains_key(&hash) {
            let id = hash.with_revision(self.pack_id.revision);
            self.upload(id.name_under(PAGES), encode(&hashed.page)).await?;
            self.upload(id.name_under(HASHES), encode(&hashed)).await?;
            self.reusable.pages.insert(hash, id);
        }
        self.pages.push(self.reusable.pages[&hash]);
        Ok(())
    }

    async fn upload(&mut self, name: String, contents: Vec<u8>) -> Result<(), BackupError> {
        let key = self.repository.key.clone();
        let sealed_as = name.clone();
        let sealed = run_blocking(move || Ok(key.seal(&sealed_as, &contents, false))).await?;
        self.uploader.start(name, sealed.into()).await
    }
}

/// Hashes each chunk, and returns its stored location if the index has it, or else its encrypted contents.
fn encode_batch(
    key: &Key,
    index: &SharedIndex,
    batch: Vec<Chunk>,
) -> Result<Vec<EncodedChunk>, BackupError> {
    let mut codec = Codec::new(key);
    let ids: Vec<_> = batch.iter().map(|chunk| codec.hash(&chunk.contents)).collect();
    let locations = ids.iter().map(|id| index.read().find(id)).collect::<Result<Vec<_>, _>>()?;
    // A quarter of the chunks at the higher level take about as long as all at the lower one.
    if locations.iter().filter(|location| location.is_none()).count() <= batch.len() / 4 {
        codec.compress_thoroughly();
    }
    let mut encoded = Vec::new();
    for ((Chunk { offset, contents, may_compress }, id), location) in
        batch.into_iter().zip(ids).zip(locations)
    {
        let data = location.map_or_else(
            || ChunkData::New(codec.seal(&id, &contents, may_compress)),
            ChunkData::Stored,
        );
        encoded.push(EncodedChunk { offset, id, data });
    }
    Ok(encoded)
}
