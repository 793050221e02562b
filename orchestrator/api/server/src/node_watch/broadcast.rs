//! The objects that the API server streams to every worker node alike (the common part of the node-scoped watch). They
//! are kept as a paged snapshot, for a node's initial sync, and as a log of later changes.
//!
//! Pages and log entries are [`SharedChanges`]s, so all nodes' streams share one copy. A change rebuilds only its own
//! page; the other pages keep their compressed form. Changes are numbered, so a node's position in the log is the
//! number of the next change that it needs.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use podium_store::{CacheChange, Record};

use super::batch::{SharedChanges, key_of, size};

/// Size of a shared batch, counting keys and values: twice the deflate window, and small enough to compress in a
/// millisecond or two.
const BATCH_BYTES: usize = 64 * 1024;
/// Size limit of the log of recent changes; the snapshot's size is used if it is larger. For a node further behind, a
/// resync is cheaper.
const LOG_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct BroadcastLog {
    /// The records that every node receives, in key order and split into pages. A page's map key is its lower bound;
    /// the first page's is empty.
    pages: BTreeMap<Arc<str>, Arc<SharedChanges>>,
    pages_bytes: usize,
    /// Completed (sealed) batches, each with the sequence number of its first change.
    log: VecDeque<(u64, Arc<SharedChanges>)>,
    log_bytes: usize,
    /// Changes that have not been moved into a log batch yet.
    open: SharedChanges,
    /// The sequence number of the next change.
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

    /// Returns the record with this key from the state that all nodes receive.
    pub(super) fn get(&self, key: &str) -> Option<&Arc<Record>> {
        let (_, page) = self.pages.range::<str, _>((Unbounded, Included(key))).next_back()?;
        match &page.changes()[search(page, key).ok()?] {
            CacheChange::Put(record) => Some(record),
            CacheChange::Delete(_) => None,
        }
    }

    /// Sets or deletes a record in the state that all nodes receive. Unless its revision is unchanged, updates the
    /// snapshot pages and appends the change to the log's open batch, which is sealed when full. `end` is the sequence
    /// number of the next change.
    pub(super) fn set(&mut self, key: &Arc<str>, record: Option<Arc<Record>>) {
        if self.get(key).map(|record| record.mod_revision)
            == record.as_ref().map(|record| record.mod_revision)
        {
            return;
        }
        let put = record.map(CacheChange::Put);
        self.update_page(key, put.clone());
        let change = put.unwrap_or_else(|| CacheChange::Delete(Arc::clone(key)));
        self.open.insert(self.open.changes().len(), change);
        self.end = self.end.saturating_add(1);
        if self.open.bytes() >= BATCH_BYTES {
            self.seal();
        }
    }

    /// Replaces or removes a key's record in the snapshot, which is sorted and split into pages indexed by their lower
    /// bound. Then drops the page if it is empty and not the first, or splits it if it is too large.
    fn update_page(&mut self, key: &str, put: Option<CacheChange>) {
        let mut preceding = self.pages.range_mut::<str, _>((Unbounded, Included(key)));
        let Some((lower_bound, page)) = preceding.next_back() else { return };
        let lower_bound = Arc::clone(lower_bound);
        let page = Arc::make_mut(page);
        let position = search(page, key);
        if let Ok(index) = position {
            self.pages_bytes -= size(&page.remove(index));
        }
        if let Some(put) = put {
            self.pages_bytes += size(&put);
            page.insert(position.unwrap_or_else(|index| index), put);
        }
        let count = page.changes().len();
        if count == 0 && !lower_bound.is_empty() {
            self.pages.remove(&lower_bound);
        } else if count > 1 && page.bytes() > BATCH_BYTES {
            let changes = page.changes().to_vec();
            split_page(lower_bound, &changes, &mut self.pages);
        }
    }

    /// Moves the pending changes into a new, immutable log batch.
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

    /// Drops the log batches that precede the change with sequence number `number`.
    pub(super) fn trim_before(&mut self, number: u64) {
        while self.log.front().is_some_and(|(first, batch)| end_of(*first, batch) <= number) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        self.log_bytes -= self.log.pop_front().map_or(0, |(_, batch)| batch.bytes());
    }

    /// Returns true if the log still holds all changes from sequence number `number` onwards.
    pub(super) fn reaches(&self, number: u64) -> bool {
        number >= self.log.front().map_or(self.first_open(), |(first, _)| *first)
    }

    /// Returns the batches that cover `from..to`, each with the number of leading changes to skip.
    pub(super) fn sealed(
        &self,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = (&Arc<SharedChanges>, usize)> {
        let start = self.log.partition_point(|(first, batch)| end_of(*first, batch) <= from);
        let parcels = self.log.range(start..).take_while(move |(first, _)| *first < to);
        parcels.map(move |(first, batch)| (batch, from.saturating_sub(*first) as usize))
    }

    /// Returns the changes from sequence number `from` onwards that are not in a log batch yet.
    pub(super) fn unsealed(&self, from: u64) -> &[CacheChange] {
        &self.open.changes()[from.saturating_sub(self.first_open()) as usize..]
    }

    fn first_open(&self) -> u64 {
        self.end.saturating_sub(self.open.changes().len() as u64)
    }
}

/// Splits pages until each is within the size limit or holds one record. Several large objects in one page could exceed
/// a node's frame limit.
fn split_page(
    lower_bound: Arc<str>,
    changes: &[CacheChange],
    pages: &mut BTreeMap<Arc<str>, Arc<SharedChanges>>,
) {
    if changes.len() == 1 || changes.iter().map(size).sum::<usize>() <= BATCH_BYTES {
        pages.insert(lower_bound, Arc::new(changes.iter().cloned().collect()));
        return;
    }
    let (front, back) = changes.split_at(changes.len() / 2);
    split_page(lower_bound, front, pages);
    split_page(Arc::clone(key_of(&back[0])), back, pages);
}

fn end_of(first: u64, batch: &SharedChanges) -> u64 {
    first.saturating_add(batch.changes().len() as u64)
}

/// Binary-searches a page for a key.
fn search(page: &SharedChanges, key: &str) -> Result<usize, usize> {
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
        assert!(common.pages().all(|it| it.changes().len() == 1 || it.bytes() <= BATCH_BYTES));
        assert_eq!(common.pages().map(|page| page.changes().len()).sum::<usize>(), 205);
    }
}
