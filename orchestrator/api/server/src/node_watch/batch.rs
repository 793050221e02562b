//! What a voter says to a node at one time, and the pieces of it that it says to all.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use podium_store::{CacheChange, CacheUpdate, Record, Revision};

use super::{Keys, projection};

/// A part of the whole is ended when it has so many bytes of keys and values. A quarter of what nodes take as a frame, so that a
/// large object still fits behind them.
const PART_BYTES: usize = 1024 * 1024;

/// All that takes a node to a revision. It counts only when the last piece has come.
#[derive(Debug, Clone)]
pub struct WatchBatch {
    /// Where the node is afterwards.
    pub revision: Revision,
    /// This is its whole share, and it is to forget whatever else it has. Only the first of a feed is.
    pub is_whole: bool,
    /// In their order; none if only time has passed.
    pub pieces: Vec<BatchPart>,
}

/// Some changes.
#[derive(Debug, Clone)]
pub enum BatchPart {
    /// The same that other nodes are told.
    Shared(Arc<SharedChanges>),
    /// Chosen for this node.
    Own(Vec<CacheChange>),
}

/// Changes that are the same for all nodes, and what they are on the wire.
#[derive(Debug, Clone, Default)]
pub struct SharedChanges {
    changes: Vec<CacheChange>,
    bytes: usize,
    /// The keys of the digests among them.
    digests: Keys,
    packed: OnceLock<Bytes>,
}

impl WatchBatch {
    /// Of all keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.pieces.iter().map(BatchPart::bytes).sum()
    }

    /// The same as a mirror takes it, with nothing shared.
    #[must_use]
    pub fn into_news(self) -> Vec<CacheUpdate> {
        let changes = self.pieces.iter().flat_map(BatchPart::changes);
        if !self.is_whole {
            let changes = changes.cloned().collect();
            return vec![CacheUpdate::Changes { revision: self.revision, changes }];
        }
        let (mut news, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
        for change in changes {
            let CacheChange::Put(record) = change else { continue };
            part.push(Record::clone(record));
            bytes += size(change);
            if bytes >= PART_BYTES {
                news.push(CacheUpdate::Part(std::mem::take(&mut part)));
                bytes = 0;
            }
        }
        news.extend((!part.is_empty()).then_some(CacheUpdate::Part(part)));
        news.push(CacheUpdate::Whole(self.revision));
        news
    }
}

impl BatchPart {
    /// In their order.
    #[must_use]
    pub fn changes(&self) -> &[CacheChange] {
        match self {
            Self::Shared(parcel) => &parcel.changes,
            Self::Own(changes) => changes,
        }
    }

    /// Of their keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Shared(parcel) => parcel.bytes,
            Self::Own(changes) => changes.iter().map(size).sum(),
        }
    }
}

impl SharedChanges {
    /// What `pack` makes of the changes. Only the first who asks is asked to.
    pub fn packed(&self, pack: impl FnOnce(&[CacheChange]) -> Bytes) -> &Bytes {
        self.packed.get_or_init(|| pack(&self.changes))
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

    pub(super) fn insert(&mut self, place: usize, change: CacheChange) {
        self.packed.take();
        self.bytes += size(&change);
        if projection::is_digested(key_of(&change)) {
            self.digests.insert(Arc::clone(key_of(&change)));
        }
        self.changes.insert(place, change);
    }

    /// Of a parcel in which each key is once.
    pub(super) fn remove(&mut self, place: usize) -> CacheChange {
        self.packed.take();
        let change = self.changes.remove(place);
        self.bytes -= size(&change);
        self.digests.remove(key_of(&change));
        change
    }
}

impl FromIterator<CacheChange> for SharedChanges {
    fn from_iter<I: IntoIterator<Item = CacheChange>>(changes: I) -> Self {
        let mut parcel = Self::default();
        for (place, change) in changes.into_iter().enumerate() {
            parcel.insert(place, change);
        }
        parcel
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
