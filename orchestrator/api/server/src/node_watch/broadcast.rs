//! The objects that the API server streams to every worker node alike (the common part of the node-scoped watch). They are kept as a paged
//! snapshot, for a node's initial sync, and as a log of later changes.
//!
//! Pages and log entries are [`SharedChanges`]s, so all nodes' streams share one copy. A change rebuilds only its own page; the other pages
//! keep their compressed form. Changes are numbered, so a node's position in the log is the number of the next change that it needs.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use podium_store::{CacheChange, Record};

use super::batch::{SharedChanges, key_of, size};

/// Batch size in key and value bytes: twice the deflate window, and compressible in a millisecond or two.
const PARCEL_BYTES: usize = 64 * 1024;
/// Log size limit, or the snapshot size if that is larger. For a node further behind, a resync is cheaper.
const LOG_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct BroadcastLog {
    /// Records in key order. Each page is indexed by its lower bound, and the first by the empty key.
    pages: BTreeMap<Arc<str>, Arc<SharedChanges>>,
    pages_bytes: usize,
    /// Sealed batches, each with the number of its first change.
    log: VecDeque<(u64, Arc<SharedChanges>)>,
    log_bytes: usize,
    /// Changes that are not sealed yet.
    open: SharedChanges,
    /// The number that the next change gets.
    end: u64,
}

impl BroadcastLog {
    pub(super) fn new() -> Self {
        Self {
            pages: BTreeMap::from([(Arc::from(""), Arc::default())]),
            pages_bytes: 0,
            log: VecDeque::new(),
            log_bytes: 0,
            open: SharedChanges::default(),
            end: 0,
        }
    }

    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = &Arc<SharedChanges>> {
        self.pages.values()
    }

    /// Returns the common record for a key.
    pub(super) fn get(&self, key: &str) -> Option<&Arc<Record>> {
        let (_, page) = self.pages.range::<str, _>((Unbounded, Included(key))).next_back()?;
        match &page.changes()[place(page, key).ok()?] {
            CacheChange::Put(record) => Some(record),
            CacheChange::Delete(_) => None,
        }
    }

    /// Sets or deletes a common record.
    pub(super) fn set(&mut self, key: &Arc<str>, record: Option<Arc<Record>>) {
        if self.get(key).map(|it| it.mod_revision) == record.as_ref().map(|it| it.mod_revision) {
            return;
        }
        let put = record.map(CacheChange::Put);
        self.place(key, put.clone());
        let change = put.unwrap_or_else(|| CacheChange::Delete(Arc::clone(key)));
        self.open.insert(self.open.changes().len(), change);
        self.end = self.end.saturating_add(1);
        if self.open.bytes() >= PARCEL_BYTES {
            self.seal();
        }
    }

    fn place(&mut self, key: &str, put: Option<CacheChange>) {
        let mut before = self.pages.range_mut::<str, _>((Unbounded, Included(key)));
        let Some((least, page)) = before.next_back() else { return };
        let (least, page) = (Arc::clone(least), Arc::make_mut(page));
        let found = place(page, key);
        if let Ok(place) = found {
            self.pages_bytes -= size(&page.remove(place));
        }
        if let Some(put) = put {
            self.pages_bytes += size(&put);
            page.insert(found.unwrap_or_else(|place| place), put);
        }
        let count = page.changes().len();
        if count == 0 && !least.is_empty() {
            self.pages.remove(&least);
        } else if count > 1 && page.bytes() > PARCEL_BYTES {
            let changes = page.changes().to_vec();
            divide(least, &changes, &mut self.pages);
        }
    }

    /// Seals the open changes into a log batch.
    pub(super) fn seal(&mut self) {
        if self.open.changes().is_empty() {
            return;
        }
        let first = self.first_open();
        self.log_bytes += self.open.bytes();
        self.log.push_back((first, Arc::new(std::mem::take(&mut self.open))));
        while self.log_bytes > LOG_BYTES.max(self.pages_bytes) {
            self.drop_oldest();
        }
    }

    /// Trims log batches before change `number`.
    pub(super) fn trim_before(&mut self, number: u64) {
        while self.log.front().is_some_and(|(first, parcel)| end_of(*first, parcel) <= number) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        self.log_bytes -= self.log.pop_front().map_or(0, |(_, parcel)| parcel.bytes());
    }

    /// Returns true if the log still covers change `number` onwards.
    pub(super) fn reaches(&self, number: u64) -> bool {
        number >= self.log.front().map_or(self.first_open(), |(first, _)| *first)
    }

    /// Returns the batches that cover `from..to`, each with the number of leading changes to skip.
    pub(super) fn sealed(
        &self,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = (&Arc<SharedChanges>, usize)> {
        let start = self.log.partition_point(|(first, parcel)| end_of(*first, parcel) <= from);
        let parcels = self.log.range(start..).take_while(move |(first, _)| *first < to);
        parcels.map(move |(first, parcel)| (parcel, from.saturating_sub(*first) as usize))
    }

    /// Returns the unsealed changes from `from` onwards.
    pub(super) fn unsealed(&self, from: u64) -> &[CacheChange] {
        &self.open.changes()[from.saturating_sub(self.first_open()) as usize..]
    }

    fn first_open(&self) -> u64 {
        self.end.saturating_sub(self.open.changes().len() as u64)
    }
}

/// Splits pages until each fits or holds one record. Several large objects in one page could exceed a node's frame limit.
fn divide(
    least: Arc<str>,
    changes: &[CacheChange],
    pages: &mut BTreeMap<Arc<str>, Arc<SharedChanges>>,
) {
    if changes.len() == 1 || changes.iter().map(size).sum::<usize>() <= PARCEL_BYTES {
        pages.insert(least, Arc::new(changes.iter().cloned().collect()));
        return;
    }
    let (front, back) = changes.split_at(changes.len() / 2);
    divide(least, front, pages);
    divide(Arc::clone(key_of(&back[0])), back, pages);
}

fn end_of(first: u64, parcel: &SharedChanges) -> u64 {
    first.saturating_add(parcel.changes().len() as u64)
}

/// Binary-searches a page for a key.
fn place(page: &SharedChanges, key: &str) -> Result<usize, usize> {
    page.changes().binary_search_by(|change| (**key_of(change)).cmp(key))
}

#[cfg(test)]
mod tests {
    use podium_store::Revision;

    use super::*;

    #[test]
    fn large_objects_get_separate_pages() {
        let mut common = BroadcastLog::new();
        let small = (0..200).map(|number| (format!("a{number:03}"), 10));
        let large = (0..5).map(|number| (format!("b{number}"), 1024 * 1024));
        for (key, bytes) in small.chain(large) {
            let (key, value, at) = (Arc::<str>::from(key), vec![0_u8; bytes].into(), Revision(1));
            let record = Record {
                key: key.clone(),
                value,
                create_revision: at,
                mod_revision: at,
                version: 1,
            };
            common.set(&key, Some(Arc::new(record)));
            assert!(common.get(&key).is_some(), "{key}");
        }
        assert!(common.pages().all(|it| it.changes().len() == 1 || it.bytes() <= PARCEL_BYTES));
        assert_eq!(common.pages().map(|page| page.changes().len()).sum::<usize>(), 205);
    }
}
