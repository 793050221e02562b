//! Message types of the node-scoped watch: the batches of object changes that the API server streams to a worker node,
//! and the parts of them that are shared between nodes.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use podium_store::{CacheChange, CacheUpdate, Record, Revision};
use sha2::{Digest as _, Sha256};

use super::{Keys, projection};

/// Size of a snapshot part, counting keys and values. It is a quarter of the frame limit, so that a part that ends with
/// a large object still fits.
const PART_BYTES: usize = 1024 * 1024;

/// A SHA-256 hash.
pub type Checksum = [u8; 32];

/// An update that advances a node's watch cache to a store revision. The node applies it only after receiving all of
/// it.
#[derive(Debug, Clone)]
pub struct WatchBatch {
    /// The node's revision after the update.
    pub revision: Revision,
    /// True for a full snapshot that replaces the node's state. Only a stream's first update is one.
    pub is_snapshot: bool,
    /// The changes in order. Empty for a heartbeat.
    pub pieces: Vec<BatchPart>,
}

/// A consecutive sequence of changes within a batch.
#[derive(Debug, Clone)]
pub enum BatchPart {
    /// A batch shared with other nodes.
    Shared(Arc<SharedChanges>),
    /// Changes specific to this node.
    Own(Vec<CacheChange>),
}

/// A batch of changes common to all nodes, with its cached wire encoding.
#[derive(Debug, Clone, Default)]
pub struct SharedChanges {
    changes: Vec<CacheChange>,
    bytes: usize,
    /// The keys of the Nodes and Machines that the batch holds in trimmed form (with only some fields).
    digests: Keys,
    packed: OnceLock<Bytes>,
    checksum: OnceLock<Checksum>,
}

impl WatchBatch {
    /// Returns the total size of keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pieces.iter().map(BatchPart::bytes).sum()
    }

    /// Converts the batch into updates for a worker's watch cache. A snapshot is split into `Part`s of about
    /// [`PART_BYTES`], and `Whole` marks its end.
    #[must_use]
    pub fn into_news(self) -> Vec<CacheUpdate> {
        let changes = self.pieces.iter().flat_map(BatchPart::changes);
        if !self.is_snapshot {
            let changes = changes.cloned().collect();
            return vec![CacheUpdate::Changes { revision: self.revision, changes }];
        }
        let mut updates = Vec::new();
        let mut part = Vec::new();
        let mut bytes = 0;
        for change in changes {
            let CacheChange::Put(record) = change else { continue };
            part.push(Record::clone(record));
            bytes += size(change);
            if bytes >= PART_BYTES {
                updates.push(CacheUpdate::Part(std::mem::take(&mut part)));
                bytes = 0;
            }
        }
        if !part.is_empty() {
            updates.push(CacheUpdate::Part(part));
        }
        updates.push(CacheUpdate::Whole(self.revision));
        updates
    }
}

impl BatchPart {
    /// Returns the changes in order.
    #[must_use]
    pub fn changes(&self) -> &[CacheChange] {
        match self {
            Self::Shared(shared) => &shared.changes,
            Self::Own(changes) => changes,
        }
    }

    /// Returns the total size of keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Shared(shared) => shared.bytes,
            Self::Own(changes) => changes.iter().map(size).sum(),
        }
    }
}

impl SharedChanges {
    /// Returns the wire encoding, calling `pack` only the first time.
    pub fn packed(&self, pack: impl FnOnce(&[CacheChange]) -> Bytes) -> &Bytes {
        self.packed.get_or_init(|| pack(&self.changes))
    }

    /// Returns the first key, the last key and the checksum of a snapshot's page.
    #[must_use]
    pub fn summarize(&self) -> Option<([Arc<str>; 2], Checksum)> {
        let bounds = [self.changes.first()?, self.changes.last()?].map(key_of).map(Arc::clone);
        let records = self.changes.iter().filter_map(|change| match change {
            CacheChange::Put(record) => Some(record),
            CacheChange::Delete(_) => None,
        });
        Some((bounds, *self.checksum.get_or_init(|| compute_checksum(records))))
    }

    pub(super) fn changes(&self) -> &[CacheChange] {
        &self.changes
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn digests(&self) -> &Keys {
        &self.digests
    }

    pub(super) fn has_trimmed(&self, key: &Arc<str>) -> bool {
        // The bounds rule out all but one page of a snapshot.
        (self.digests.first()..=self.digests.last()).contains(&Some(key))
            && self.digests.contains(key)
    }

    pub(super) fn insert(&mut self, index: usize, change: CacheChange) {
        self.packed.take();
        self.checksum.take();
        self.bytes += size(&change);
        if projection::is_trimmed(key_of(&change)) {
            self.digests.insert(Arc::clone(key_of(&change)));
        }
        self.changes.insert(index, change);
    }

    /// Removes a change. Keys in the batch must be unique.
    pub(super) fn remove(&mut self, index: usize) -> CacheChange {
        self.packed.take();
        self.checksum.take();
        let change = self.changes.remove(index);
        self.bytes -= size(&change);
        self.digests.remove(key_of(&change));
        change
    }
}

impl FromIterator<CacheChange> for SharedChanges {
    fn from_iter<I: IntoIterator<Item = CacheChange>>(changes: I) -> Self {
        let mut shared = Self::default();
        for (index, change) in changes.into_iter().enumerate() {
            shared.insert(index, change);
        }
        shared
    }
}

pub(super) fn key_of(change: &CacheChange) -> &Arc<str> {
    match change {
        CacheChange::Put(record) => &record.key,
        CacheChange::Delete(key) => key,
    }
}

pub(super) fn size(change: &CacheChange) -> usize {
    match change {
        CacheChange::Put(record) => record.key.len() + record.value.len(),
        CacheChange::Delete(key) => key.len(),
    }
}

/// Computes the checksum of records in key order. Voters and workers of all releases must agree on it.
///
/// It omits the revision of a trimmed object, which differs between voters.
pub fn compute_checksum<'a>(records: impl Iterator<Item = &'a Arc<Record>>) -> Checksum {
    let mut hash = Sha256::new();
    for record in records {
        let revision =
            if projection::is_trimmed(&record.key) { Revision::ZERO } else { record.mod_revision };
        for number in [revision.0, record.key.len() as u64, record.value.len() as u64] {
            hash.update(number.to_le_bytes());
        }
        hash.update(record.key.as_bytes());
        hash.update(&record.value);
    }
    hash.finalize().into()
}
