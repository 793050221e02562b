//! The list of a bucket's packs. It is the only part of a repository that a job keeps in memory.

use futures::TryStreamExt as _;

use super::page::{Group, Page};
use super::{DAMAGED, PACKS, PAGES, PackId};
use crate::error::BackupError;
use crate::format::Volume;
use crate::{ObjectSource, Reader};

/// One pack is allowed for this much of the storage's buffer. Pruning takes about twice as much for each.
const BUFFER_BYTES_PER_PACK: usize = 64;

#[derive(Clone, Copy)]
pub(crate) struct ListedPack {
    pub(crate) id: PackId,
    pub(crate) bytes: u32,
    pub(crate) is_damaged: bool,
    /// Whether the backup that is being written refers to the pack, and has yet to confirm that it exists.
    pub(crate) is_needed: bool,
}

pub(crate) struct Catalog {
    /// The listed packs in order, and then the new ones.
    pub(crate) packs: Vec<ListedPack>,
    listed: usize,
    limit: usize,
}

impl Catalog {
    /// Lists the packs in the storage, sorted by ID, and flags those that have a damage marker.
    pub(crate) async fn load(storage: &dyn ObjectSource) -> Result<Self, BackupError> {
        let mut catalog = Self {
            packs: Vec::new(),
            listed: 0,
            limit: storage.buffer_bytes() / BUFFER_BYTES_PER_PACK,
        };
        let mut listing = storage.list(PACKS);
        while let Some(object) = listing.try_next().await? {
            if let Some(id) = PackId::parse(PACKS, &object.name) {
                catalog.add(id, u32::try_from(object.bytes).unwrap_or(u32::MAX))?;
            }
        }
        catalog.packs.sort_unstable_by_key(|pack| pack.id);
        catalog.packs.dedup_by_key(|pack| pack.id);
        catalog.listed = catalog.packs.len();
        let mut marks = storage.list(DAMAGED);
        while let Some(mark) = marks.try_next().await? {
            if let Some(number) = PackId::parse(DAMAGED, &mark.name).and_then(|id| catalog.find(id))
            {
                catalog.packs[number].is_damaged = true;
            }
        }
        Ok(catalog)
    }

    /// Adds a pack. New packs must be added in the order of their IDs.
    pub(crate) fn add(&mut self, id: PackId, bytes: u32) -> Result<(), BackupError> {
        if self.packs.len() >= self.limit {
            return Err(BackupError::TooManyPacks(self.limit));
        }
        self.packs.push(ListedPack { id, bytes, is_damaged: false, is_needed: false });
        Ok(())
    }

    /// Returns the pack's number.
    pub(crate) fn find(&self, id: PackId) -> Option<usize> {
        let (listed, new) = self.packs.split_at(self.listed);
        let search = |packs: &[ListedPack]| packs.binary_search_by_key(&id, |pack| pack.id).ok();
        search(listed).or_else(|| Some(self.listed + search(new)?))
    }

    /// Returns the number of a group's pack, unless that is missing, marked as damaged, or too small for the group.
    pub(crate) fn find_complete(&self, group: &Group) -> Option<usize> {
        let number = self.find(group.pack)?;
        let pack = self.packs[number];
        let is_truncated = (1..group.measure_least_bytes()).contains(&(pack.bytes as usize));
        (!pack.is_damaged && !is_truncated).then_some(number)
    }

    /// Marks a volume's packs as needed. Fails if a page is unreadable or a pack is not
    /// [complete](Self::find_complete).
    pub(crate) async fn require(
        &mut self,
        reader: Reader<'_>,
        volume: &Volume,
    ) -> Result<(), BackupError> {
        for id in &volume.pages {
            for group in reader.decode::<Page>(id.name_under(PAGES)).await?.groups {
                let describe = if self.find(group.pack).is_some() {
                    BackupError::Damaged
                } else {
                    BackupError::Missing
                };
                let number =
                    self.find_complete(&group).ok_or_else(|| describe(group.pack.name()))?;
                self.packs[number].is_needed = true;
            }
        }
        Ok(())
    }

    /// Fails unless the storage lists every needed pack. A lifecycle rule or another cluster may have deleted one
    /// during a long backup. Clears `is_needed` of each pack that it has found.
    pub(crate) async fn confirm_needed(
        &mut self,
        storage: &dyn ObjectSource,
    ) -> Result<(), BackupError> {
        let mut listing = storage.list(PACKS);
        let mut unconfirmed = self.packs.iter().filter(|pack| pack.is_needed).count();
        while unconfirmed > 0
            && let Some(object) = listing.try_next().await?
        {
            if let Some(number) = PackId::parse(PACKS, &object.name).and_then(|id| self.find(id)) {
                let was_needed = std::mem::take(&mut self.packs[number].is_needed);
                unconfirmed -= usize::from(was_needed);
            }
        }
        // A listing may lag behind the uploads.
        for pack in &mut self.packs {
            if pack.is_needed {
                storage.get_range(&pack.id.name(), 0..1).await?;
                pack.is_needed = false;
            }
        }
        Ok(())
    }
}
