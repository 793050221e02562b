//! Deduplication cache of recent transaction outcomes, which makes retries idempotent.
//!
//! It is bounded by count and size, never by time, so all members evict the same entries at the same log index.
//! Eviction must not let a late retry execute twice, so each transaction carries a *basis*: a log index that some
//! member had applied before the transaction was first sent. Any earlier execution of the transaction has a higher
//! index. If no outcome after the basis has been evicted, a transaction whose ID is not in the cache is new. Otherwise
//! the transaction is rejected as expired.

use std::sync::Arc;

use imbl::{OrdMap, Vector};

use crate::member::FeatureLevel;
use crate::record::{Outcome, Record, Revision, TransactionId};

/// Number of cached transaction outcomes, which take about 0.5 MiB. They cover half a second at peak throughput, or
/// hours in a quiet cluster. A leader change evicts none, because the log does not grow meanwhile.
pub(crate) const CAPACITY: usize = 8192;
/// Maximum total size of the records held by the cached outcomes of transactions whose preconditions failed.
const REFUSED_BYTES: usize = 2 * 1024 * 1024;

/// The result of looking up a transaction ID.
pub(crate) enum OutcomeLookup {
    Outcome(Outcome),
    Forgotten,
    New,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StoredOutcome {
    Committed(Revision),
    Refused(Arc<(usize, Option<Arc<Record>>)>),
}

impl StoredOutcome {
    fn bytes(&self) -> usize {
        match self {
            Self::Committed(_) => 0,
            Self::Refused(refused) => refused.1.as_ref().map_or(0, |record| record.value.len()),
        }
    }

    fn outcome(&self) -> Outcome {
        match self {
            Self::Committed(revision) => Outcome::Committed { revision: *revision },
            Self::Refused(refused) => {
                Outcome::Refused { guard: refused.0, current: refused.1.clone() }
            }
        }
    }
}

/// A cache of recent transaction outcomes by ID, which makes retries idempotent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcomes {
    by_id: OrdMap<TransactionId, StoredOutcome>,
    order: Vector<(u64, TransactionId)>,
    refused_bytes: usize,
    /// Outcomes up to this log index may have been evicted.
    forgotten: u64,
}

impl Outcomes {
    pub(crate) fn lookup(&self, id: TransactionId, basis: u64) -> OutcomeLookup {
        match self.by_id.get(&id) {
            Some(kept) => OutcomeLookup::Outcome(kept.outcome()),
            None if basis < self.forgotten => OutcomeLookup::Forgotten,
            None => OutcomeLookup::New,
        }
    }

    /// Records a transaction's outcome for retries. From the feature level `EVENT_REVISIONS` on, a refusal is kept
    /// without the conflicting record if that is large.
    pub(crate) fn remember(
        &mut self,
        index: u64,
        id: TransactionId,
        outcome: &Outcome,
        level: FeatureLevel,
    ) {
        let kept = match outcome {
            Outcome::Committed { revision } => StoredOutcome::Committed(*revision),
            Outcome::Refused { guard, current } => {
                // A few large records would evict the outcomes of all other transactions.
                let keeps_large = level < FeatureLevel::EVENT_REVISIONS;
                let current = current
                    .clone()
                    .filter(|record| keeps_large || record.value.len() <= REFUSED_BYTES / CAPACITY);
                StoredOutcome::Refused(Arc::new((*guard, current)))
            }
        };
        self.restore(index, id, kept);
    }

    /// Adds an outcome. Calls must be in log order.
    pub(crate) fn restore(&mut self, index: u64, id: TransactionId, kept: StoredOutcome) {
        self.refused_bytes += kept.bytes();
        self.by_id.insert(id, kept);
        self.order.push_back((index, id));
        while self.order.len() > CAPACITY || self.refused_bytes > REFUSED_BYTES {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let Some((index, id)) = self.order.pop_front() else { return };
        self.forgotten = self.forgotten.max(index);
        if let Some(kept) = self.by_id.remove(&id) {
            self.refused_bytes -= kept.bytes();
        }
    }

    /// Returns the log index up to which outcomes may have been evicted.
    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// Creates an empty cache in which all outcomes up to this log index count as evicted.
    pub(crate) fn after(forgotten: u64) -> Self {
        Self { forgotten, ..Self::default() }
    }

    /// Iterates over the outcomes, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, TransactionId, &StoredOutcome)> {
        self.order.iter().filter_map(|(index, id)| Some((*index, *id, self.by_id.get(id)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::{CAPACITY, OutcomeLookup, Outcomes};
    use crate::record::{Outcome, Revision, TransactionId};

    fn filled(count: u64) -> Outcomes {
        let mut outcomes = Outcomes::default();
        for index in 1..=count {
            let outcome = Outcome::Committed { revision: Revision(index) };
            outcomes.remember(
                index,
                TransactionId(u128::from(index)),
                &outcome,
                crate::FeatureLevel::SUPPORTED,
            );
        }
        outcomes
    }

    #[test]
    fn cached_transaction_id_returns_its_first_outcome() {
        let outcomes = filled(3);
        let OutcomeLookup::Outcome(outcome) = outcomes.lookup(TransactionId(2), 0) else {
            panic!("the outcome is kept");
        };
        assert_eq!(outcome, Outcome::Committed { revision: Revision(2) });
    }

    #[test]
    fn evicted_transaction_id_is_rejected_and_new_id_is_accepted() {
        let last = CAPACITY as u64 + 10;
        let outcomes = filled(last);
        assert!(matches!(outcomes.lookup(TransactionId(3), 2), OutcomeLookup::Forgotten));
        assert!(matches!(outcomes.lookup(TransactionId(10), 9), OutcomeLookup::Forgotten));
        assert!(matches!(outcomes.lookup(TransactionId(11), 0), OutcomeLookup::Outcome(_)));
        assert!(matches!(outcomes.lookup(TransactionId(u128::MAX), 10), OutcomeLookup::New));
        assert!(matches!(outcomes.lookup(TransactionId(u128::MAX), last), OutcomeLookup::New));
    }
}
