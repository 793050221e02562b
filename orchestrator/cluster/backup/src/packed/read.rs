//! The reader of the packed layout. It needs no index, and downloads only the needed ranges of each pack.
//!
//! ```text
//!   pages ──► one visit per pack and page ──► the pack's header ──► range requests ──► threads: decrypt and verify
//! ```

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};

use super::pack::{Codec, Header, StoredChunk};
use super::page::{Group, Page, checksum};
use super::{PAGES, PackId};
use crate::error::{BackupError, run_blocking};
use crate::format::ContentId;
use crate::{Batch, Key, Reader};

/// The limits of one request, before and after decompression.
const REQUEST_BYTES: usize = 2 << 20;
const REQUEST_CHUNKS: usize = 64;
/// Unneeded bytes up to this length cost less than another request.
const GAP_BYTES: usize = 256 << 10;

struct Visit {
    group: Group,
    page_offset: u64,
    /// The number of the page in the upper half, and that of the group in the lower.
    cursor: u64,
}

struct Request {
    pack: PackId,
    range: Range<usize>,
    chunks: Vec<NeededChunk>,
    cursor: u64,
}

struct NeededChunk {
    slot: u16,
    stored: StoredChunk,
    offsets: Vec<u64>,
}

/// Streams a volume's chunks from `cursor` on, in a pipeline: read each page (an index of chunks, grouped by pack),
/// read the header of each group's pack, and fetch the byte ranges. A cursor has the page number in its upper 32 bits
/// and the group number in the lower. Skips the packs up to the revision `skipped`, unless that is 0.
pub(crate) fn read_batches(
    reader: Reader<'_>,
    pages: Vec<ContentId>,
    cursor: u64,
    skipped: u64,
) -> BoxStream<'_, Result<Batch, BackupError>> {
    let list_visits = move |(number, id): (u64, ContentId)| async move {
        let page: Page = reader.decode(id.name_under(PAGES)).await?;
        let numbered = page.groups.into_iter().zip(number << 32..);
        let mut visits: Vec<Visit> = numbered
            .map(|(group, cursor)| Visit { group, page_offset: page.offset, cursor })
            .collect();
        visits.retain(|visit| {
            visit.cursor >= cursor && (skipped == 0 || visit.group.pack.revision > skipped)
        });
        Ok::<_, BackupError>(stream::iter(visits).map(Ok))
    };
    let list_requests = move |visit: Result<Visit, BackupError>| async move {
        let visit = visit?;
        let header = Header::fetch(reader, visit.group.pack).await?;
        Ok::<_, BackupError>(stream::iter(plan_requests(&visit, &header, &(0..u64::MAX))?).map(Ok))
    };
    let pages = stream::iter((0..).zip(pages).skip((cursor >> 32) as usize));
    let visits = pages.map(list_visits).buffered(2).try_flatten();
    let requests = visits.map(list_requests).buffered(reader.concurrency()).try_flatten();
    let batches = requests.map(move |request: Result<Request, BackupError>| async move {
        fetch(reader, request?).await
    });
    batches.buffered(reader.concurrency()).boxed()
}

/// Reads those chunks of a page whose offsets in the volume are in `wanted`.
pub(crate) async fn read_range(
    reader: Reader<'_>,
    page: &Page,
    wanted: &Range<u64>,
) -> Result<Vec<(u64, Bytes)>, BackupError> {
    let is_wanted = |(_, offset): (u16, u64)| wanted.contains(&page.offset.saturating_add(offset));
    let mut chunks = Vec::new();
    for group in page.groups.iter().filter(|group| group.list_chunks().any(is_wanted)) {
        let visit = Visit { group: group.clone(), page_offset: page.offset, cursor: 0 };
        let header = Header::fetch(reader, group.pack).await?;
        for request in plan_requests(&visit, &header, wanted)? {
            chunks.extend(fetch(reader, request).await?.chunks);
        }
    }
    Ok(chunks)
}

/// Plans the range requests for the `wanted` chunks of one page in one pack, and merges nearby ranges. Only the last
/// request advances the cursor. Fails if the pack's header does not have the chunks that the page expects.
fn plan_requests(
    visit: &Visit,
    header: &Header,
    wanted: &Range<u64>,
) -> Result<Vec<Request>, BackupError> {
    let pack = visit.group.pack;
    let mut requests: Vec<Request> = Vec::new();
    // Each use is a slot in the pack and an offset in the page. A chunk may be used at several offsets.
    let mut uses: Vec<(u16, u64)> = visit.group.list_chunks().collect();
    if checksum(uses.iter().filter_map(|(slot, _)| Some(&header.find(*slot)?.id)))
        != visit.group.checksum
    {
        return Err(BackupError::Damaged(pack.name()));
    }
    uses.retain(|(_, offset)| wanted.contains(&visit.page_offset.saturating_add(*offset)));
    for uses in uses.chunk_by(|(slot, _), (next_slot, _)| slot == next_slot) {
        let slot = uses[0].0;
        let stored = header.find(slot).ok_or_else(|| BackupError::Damaged(pack.name()))?.clone();
        let range = stored.range.clone();
        let chunk = NeededChunk {
            slot,
            stored,
            offsets: uses
                .iter()
                .map(|(_, offset)| visit.page_offset.saturating_add(*offset))
                .collect(),
        };
        match requests.last_mut() {
            Some(last) if last.can_include(&range) => {
                last.range.end = range.end;
                last.chunks.push(chunk);
            }
            _ => requests.push(Request { pack, range, chunks: vec![chunk], cursor: visit.cursor }),
        }
    }
    if let Some(last) = requests.last_mut() {
        last.cursor = visit.cursor.saturating_add(1);
    }
    Ok(requests)
}

/// Downloads and decodes a range of a pack. If that does not decode, downloads the whole pack and locates the chunks
/// again.
async fn fetch(reader: Reader<'_>, mut request: Request) -> Result<Batch, BackupError> {
    let name = request.pack.name();
    let key = reader.key.clone();
    let data = reader.storage.get_range(&name, request.range.clone()).await?;
    let batch;
    (batch, request) = run_blocking(move || Ok((request.decode(&key, &data), request))).await?;
    if let Some(batch) = batch {
        return Ok(batch);
    }
    // The pack may have been compacted since its header was read.
    let key = reader.key.clone();
    let data = reader.storage.get(&name).await?;
    run_blocking(move || {
        let header = Header::parse(&key, request.pack, &data)?;
        request.range = 0..data.len();
        for chunk in &mut request.chunks {
            chunk.stored =
                header.find(chunk.slot).ok_or_else(|| BackupError::Damaged(name.clone()))?.clone();
        }
        request.decode(&key, &data).ok_or(BackupError::Damaged(name))
    })
    .await
}

impl Request {
    fn can_include(&self, next: &Range<usize>) -> bool {
        self.chunks.len() < REQUEST_CHUNKS
            && next.start <= self.range.end + GAP_BYTES
            && next.end <= self.range.start + REQUEST_BYTES
    }

    fn decode(&self, key: &Key, data: &[u8]) -> Option<Batch> {
        let mut codec = Codec::new(key);
        let mut chunks = Vec::new();
        for NeededChunk { stored, offsets, .. } in &self.chunks {
            let sealed = data
                .get(stored.range.start.checked_sub(self.range.start)?..)?
                .get(..stored.range.len())?;
            let contents = codec.open(&stored.id, sealed)?;
            chunks.extend(offsets.iter().map(|offset| (*offset, contents.clone())));
        }
        Some(Batch { chunks, cursor: self.cursor })
    }
}
