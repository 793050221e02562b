//! The IDs of the transactions that this member has recently applied.
//!
//! Below [`FeatureLevel::EVENT_REVISIONS`](crate::FeatureLevel), conflicts on a large record empty the replicated cache
//! of outcomes, and unrelated transactions expire. All members must evict alike, so the cache cannot change. This list
//! is local, and lets the leader prove that an expired transaction never ran and can be proposed again.

use std::collections::VecDeque;

use crate::record::TransactionId;
use crate::state::OUTCOMES_MAX;

#[derive(Debug, Default)]
pub(super) struct DecidedTransactions {
    /// Log indexes and IDs, oldest first.
    entries: VecDeque<(u64, TransactionId)>,
    /// Transactions up to this log index may be missing.
    forgotten: u64,
}

impl DecidedTransactions {
    /// Starts a list that has nothing up to a log index.
    pub(super) fn after(forgotten: u64) -> Self {
        Self { entries: VecDeque::new(), forgotten }
    }

    pub(super) fn record(&mut self, index: u64, id: TransactionId) {
        if self.entries.len() == OUTCOMES_MAX
            && let Some((evicted, _)) = self.entries.pop_front()
        {
            self.forgotten = evicted;
        }
        self.entries.push_back((index, id));
    }

    /// Whether a transaction that was first sent after the log index `basis` has certainly not been decided.
    pub(super) fn excludes(&self, id: TransactionId, basis: u64) -> bool {
        basis >= self.forgotten && self.entries.iter().all(|(_, decided)| *decided != id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decided_and_forgotten_transactions_are_never_excluded() {
        let mut decided = DecidedTransactions::default();
        for index in 1..=OUTCOMES_MAX as u64 + 1 {
            decided.record(index, TransactionId(index.into()));
        }
        assert!(!decided.excludes(TransactionId(1), 0));
        assert!(!decided.excludes(TransactionId(2), 1));
        assert!(decided.excludes(TransactionId(0), 1));
    }
}
