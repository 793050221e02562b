//! The mark phase of pruning: all that the retained backups refer to.

use std::collections::BTreeSet;

use futures::TryFutureExt as _;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::error::BackupError;
use crate::format::{BackupManifest, ChunkIndex, ContentId, Layout};
use crate::packed::catalog::Catalog;
use crate::packed::index::{Location, SharedIndex};
use crate::packed::page::{Group, Page};
use crate::packed::{ChunkId, PAGES};
use crate::{Reader, Repository};

#[derive(Clone, Default)]
pub(super) struct PackUsage {
    /// One bit for each slot.
    slots: Vec<u64>,
    /// An estimate.
    pub(super) bytes: u32,
}

impl PackUsage {
    pub(super) fn is_unused(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn contains(&self, slot: usize) -> bool {
        self.slots.get(slot / 64).is_some_and(|bits| bits & (1 << (slot % 64)) != 0)
    }

    fn add(&mut self, group: &Group) {
        for (slot, _) in group.list_chunks() {
            let slot = usize::from(slot);
            if !self.contains(slot) {
                self.slots.resize(self.slots.len().max(slot / 64 + 1), 0);
                self.slots[slot / 64] |= 1 << (slot % 64);
                self.bytes = self.bytes.saturating_add(group.mean_bytes);
            }
        }
    }
}

pub(super) struct Usage {
    pub(super) catalog: Catalog,
    /// In the order of the catalog.
    pub(super) packs: Vec<PackUsage>,
    /// The pages of both layouts.
    pub(super) pages: BTreeSet<ContentId>,
    /// The chunks of the loose layout, by the [start](shorten) of their IDs.
    pub(super) loose_chunks: SharedIndex,
    /// The marked pages that refer to a pack which is missing or damaged.
    pub(super) damaged_pages: BTreeSet<ContentId>,
}

impl Usage {
    pub(super) async fn new(repository: &Repository) -> Result<Self, BackupError> {
        let catalog = Catalog::load(&*repository.store).await?;
        let packs = vec![PackUsage::default(); catalog.packs.len()];
        Ok(Self {
            catalog,
            packs,
            pages: BTreeSet::new(),
            loose_chunks: SharedIndex::new(repository),
            damaged_pages: BTreeSet::new(),
        })
    }

    /// Marks the pages (chunk indexes) and the chunks of the named backup as used, and returns its manifest. Pages that
    /// are already marked are not read again.
    pub(super) async fn mark(
        &mut self,
        reader: Reader<'_>,
        name: &str,
    ) -> Result<BackupManifest, BackupError> {
        let root = reader.root(Some(name)).await?;
        let mut ids = root.list_pages();
        ids.retain(|id| self.pages.insert(*id));
        if root.layout == Layout::Loose {
            let mut pages = stream::iter(ids)
                .map(|id| reader.decode::<ChunkIndex>(id.name()))
                .buffered(reader.concurrency());
            while let Some(page) = pages.try_next().await? {
                let entries =
                    page.into_iter().map(|(_, id)| (shorten(id), Location::default())).collect();
                self.loose_chunks.extend(entries).await?;
            }
        } else {
            let mut pages = stream::iter(ids)
                .map(|id| {
                    reader.decode::<Page>(id.name_under(PAGES)).map_ok(move |page| (id, page))
                })
                .buffered(reader.concurrency());
            while let Some((id, page)) = pages.try_next().await? {
                page.groups.iter().for_each(|group| self.mark_group(id, group));
            }
        }
        Ok(root)
    }

    fn mark_group(&mut self, page: ContentId, group: &Group) {
        let number = self.catalog.find(group.pack);
        if number.is_none_or(|number| self.catalog.packs[number].is_damaged) {
            self.damaged_pages.insert(page);
        }
        if let Some(number) = number {
            self.packs[number].add(group);
        }
    }
}

pub(super) fn shorten(id: ContentId) -> ChunkId {
    *id.0.first_chunk().expect("an ID has 32 bytes")
}
