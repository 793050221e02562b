//! Fills a worker node's watch cache from the messages of a voter (control-plane machine): first a full list in chunks,
//! then changes. It is the counterpart of client-go's reflector.
//!
//! There is one [`CacheWriter`] per voter session. Invariants: a list is applied only when complete, and data that is
//! older than the cache is rejected, whichever voter sends it.

use std::sync::atomic::Ordering;

use super::{CacheChange, WatchCache};
use crate::record::{Record, Revision};

/// One message of a voter's stream to a watch cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CacheUpdate {
    /// A chunk of the full list. The list's revision follows in [`CacheUpdate::Whole`].
    Part(Vec<Record>),
    /// The end of the full list.
    Whole(Revision),
    /// All changes up to and including a revision. Empty for a bookmark.
    Changes {
        revision: Revision,
        /// The changes, in the order in which they happened.
        changes: Vec<CacheChange>,
    },
}

/// An invalid update from a voter. It ends the session and leaves the cache unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CacheUpdateError {
    /// Changes arrived before the list, or a second list arrived.
    #[error("the voter sent watch messages out of order")]
    OutOfOrder,
    /// The message is older than the cache.
    #[error("the voter's state is older than this node's cache")]
    Behind,
}

/// Applies one session's messages to a watch cache.
#[derive(Debug)]
pub struct CacheWriter {
    mirror: WatchCache,
    parts: Vec<Record>,
    listed: bool,
}

impl CacheWriter {
    #[must_use]
    pub fn new(mirror: WatchCache) -> Self {
        Self { mirror, parts: Vec::new(), listed: false }
    }

    /// Applies one message of a voter's watch stream: first the parts of a full list, then `Whole` to complete it, then
    /// changes. On error, nothing is applied.
    pub fn take(&mut self, message: CacheUpdate) -> Result<(), CacheUpdateError> {
        let is_accepted = match message {
            CacheUpdate::Part(records) if !self.listed => {
                self.parts.extend(records);
                true
            }
            CacheUpdate::Whole(revision) if !self.listed => {
                self.listed = true;
                let records = std::mem::take(&mut self.parts);
                tracing::info!(
                    records = records.len(),
                    revision = revision.0,
                    "this node has synced its cache of the cluster state from a voter"
                );
                self.mirror.reset(revision, records)
            }
            CacheUpdate::Changes { revision, changes } if self.listed => {
                self.mirror.apply(revision, changes)
            }
            CacheUpdate::Part(_) | CacheUpdate::Whole(_) | CacheUpdate::Changes { .. } => {
                return Err(CacheUpdateError::OutOfOrder);
            }
        };
        if !is_accepted {
            return Err(CacheUpdateError::Behind);
        }
        self.mirror.synced.store(self.listed, Ordering::Relaxed);
        Ok(())
    }
}

impl Drop for CacheWriter {
    fn drop(&mut self) {
        self.mirror.synced.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::handle::StoreHandle;
    use crate::history::HistoryLimits;
    use crate::member::MemberId;

    fn record(key: &str, revision: u64) -> Record {
        let at = Revision(revision);
        let value = Bytes::from(format!("{key} at {revision}"));
        Record { key: key.into(), value, create_revision: at, mod_revision: at, version: 1 }
    }

    fn changes(revision: u64, changes: Vec<CacheChange>) -> CacheUpdate {
        CacheUpdate::Changes { revision: Revision(revision), changes }
    }

    fn keys(mirror: &WatchCache) -> Vec<String> {
        mirror.local().range("").map(|record| record.key.to_string()).collect()
    }

    #[test]
    fn list_is_visible_only_when_complete() {
        let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
        let mut intake = CacheWriter::new(mirror.clone());
        assert_eq!(intake.take(CacheUpdate::Part(vec![record("a", 1)])), Ok(()));
        assert_eq!(intake.take(CacheUpdate::Part(vec![record("b", 2)])), Ok(()));
        assert_eq!(keys(&mirror), Vec::<String>::new());
        assert!(!mirror.is_synced());
        assert_eq!(intake.take(CacheUpdate::Whole(Revision(3))), Ok(()));
        assert_eq!(keys(&mirror), ["a", "b"]);
        assert!(mirror.is_synced());
        let put = CacheChange::Put(Arc::new(record("c", 4)));
        assert_eq!(intake.take(changes(4, vec![put, CacheChange::Delete("a".into())])), Ok(()));
        assert_eq!(keys(&mirror), ["b", "c"]);
        drop(intake);
        assert!(!mirror.is_synced());
    }

    #[test]
    fn stale_or_out_of_order_messages_are_rejected() {
        let mirror = WatchCache::new(MemberId(1), HistoryLimits::default());
        let mut intake = CacheWriter::new(mirror.clone());
        assert_eq!(intake.take(changes(1, Vec::new())), Err(CacheUpdateError::OutOfOrder));
        intake.take(CacheUpdate::Part(vec![record("a", 5)])).expect("a part");
        intake.take(CacheUpdate::Whole(Revision(5))).expect("the whole");
        assert_eq!(intake.take(CacheUpdate::Whole(Revision(6))), Err(CacheUpdateError::OutOfOrder));
        assert_eq!(intake.take(changes(4, Vec::new())), Err(CacheUpdateError::Behind));
        let mut another = CacheWriter::new(mirror.clone());
        another.take(CacheUpdate::Part(vec![record("a", 3)])).expect("a part");
        assert_eq!(another.take(CacheUpdate::Whole(Revision(3))), Err(CacheUpdateError::Behind));
        assert_eq!(mirror.local().get("a").expect("a").mod_revision, Revision(5));
    }
}
