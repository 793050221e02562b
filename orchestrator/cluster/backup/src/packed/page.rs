//! Pages: the locations of the chunks in 1 GiB of a volume, grouped by pack so that a reader visits each pack once.

use serde::{Deserialize, Serialize};

use super::{CHUNK_BYTES, ChunkId, PackId};
use crate::Key;
use crate::format::{ContentId, encode};
use crate::key::parse_hex;

/// The range of offsets that one page covers.
pub(crate) const PAGE_SPAN: u64 = 1 << 30;
/// The unit of [`Entry::size`].
pub(crate) const SIZE_UNIT: usize = 64;

#[derive(Serialize, Deserialize)]
pub(crate) struct Page {
    /// A multiple of [`PAGE_SPAN`].
    pub(crate) offset: u64,
    pub(crate) groups: Vec<Group>,
}

/// A page's chunks in one pack.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) pack: PackId,
    /// The mean stored size of the chunks. With it, pruning estimates a pack's unused space without reading the pack.
    pub(crate) mean_bytes: u32,
    /// The [`checksum`] of the chunks. With it, a reader notices a wrong slot.
    pub(crate) checksum: u32,
    /// Ordered by slot.
    runs: Vec<Run>,
}

/// Consecutive slots that hold consecutive chunks.
#[derive(Clone, Serialize, Deserialize)]
struct Run {
    slot: u16,
    position: u16,
    count: u16,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HashedPage {
    pub(crate) page: Page,
    /// The ID and [size](Entry::size) of each chunk, in the order of the groups.
    pub(crate) chunks: Vec<(ChunkId, u16)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    pub(crate) pack: PackId,
    pub(crate) slot: u16,
    /// The chunk's number within the page.
    pub(crate) position: u16,
    pub(crate) id: ChunkId,
    /// The stored size in [`SIZE_UNIT`]s.
    pub(crate) size: u16,
}

pub(crate) fn to_size(sealed_bytes: usize) -> u16 {
    u16::try_from((sealed_bytes + super::pack::SLOT_BYTES).div_ceil(SIZE_UNIT)).unwrap_or(u16::MAX)
}

pub(crate) fn checksum<'a>(ids: impl Iterator<Item = &'a ChunkId>) -> u32 {
    ids.fold(0, |sum, id| sum.wrapping_mul(31).wrapping_add(u128::from_le_bytes(*id) as u32))
}

impl Group {
    /// Encodes a page's entries for one pack. Entries whose slots in the pack and positions in the page are both
    /// consecutive become one run. `entries` must not be empty.
    fn build(entries: &[Entry]) -> Self {
        let is_next = |previous: &Entry, next: &Entry| {
            (next.slot, next.position)
                == (previous.slot.wrapping_add(1), previous.position.wrapping_add(1))
        };
        let runs = entries.chunk_by(is_next).map(|run| Run {
            slot: run[0].slot,
            position: run[0].position,
            count: run.len() as u16,
        });
        let sizes: Vec<usize> = entries
            .chunk_by(|previous, next| previous.slot == next.slot)
            .map(|same| same[0].size.into())
            .collect();
        let mean_bytes = (sizes.iter().sum::<usize>() * SIZE_UNIT / sizes.len()) as u32;
        Self {
            pack: entries[0].pack,
            mean_bytes,
            checksum: checksum(entries.iter().map(|entry| &entry.id)),
            runs: runs.collect(),
        }
    }

    /// Returns a lower bound for the size of the pack.
    pub(crate) fn measure_least_bytes(&self) -> usize {
        let mut slots: Vec<u16> = self.list_chunks().map(|(slot, _)| slot).collect();
        slots.dedup();
        slots.len() * (self.mean_bytes as usize).saturating_sub(SIZE_UNIT + super::pack::SLOT_BYTES)
    }

    /// Lists each chunk's slot, and its offset within the page. A slot can occur repeatedly.
    pub(crate) fn list_chunks(&self) -> impl Iterator<Item = (u16, u64)> {
        self.runs.iter().flat_map(|run| {
            (0..run.count).map(|index| {
                (
                    run.slot.saturating_add(index),
                    (usize::from(run.position.saturating_add(index)) * CHUNK_BYTES) as u64,
                )
            })
        })
    }
}

impl HashedPage {
    pub(crate) fn build(offset: u64, mut entries: Vec<Entry>) -> Self {
        entries.sort_unstable();
        let groups = entries
            .chunk_by(|previous, next| previous.pack == next.pack)
            .map(Group::build)
            .collect();
        Self {
            page: Page { offset, groups },
            chunks: entries.iter().map(|entry| (entry.id, entry.size)).collect(),
        }
    }
}

impl Page {
    /// Returns the page's ID for revision 0.
    pub(crate) fn hash(&self, key: &Key) -> ContentId {
        key.id(&encode(self)).with_revision(0)
    }
}

/// The ID of a packed page consists of a revision and a hash.
impl ContentId {
    pub(crate) fn with_revision(mut self, revision: u64) -> Self {
        self.0[..8].copy_from_slice(&revision.to_be_bytes());
        self
    }

    pub(crate) fn revision(&self) -> u64 {
        u64::from_be_bytes(*self.0.first_chunk().expect("an ID has 32 bytes"))
    }

    pub(crate) fn name_under(&self, prefix: &str) -> String {
        format!("{prefix}{}", hex::encode(self.0))
    }

    pub(crate) fn parse(prefix: &str, name: &str) -> Option<Self> {
        parse_hex(name.strip_prefix(prefix)?).map(Self)
    }
}
