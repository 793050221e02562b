//! Builder for the store transaction of an API write: its preconditions (guards) and its put and delete operations.

use std::sync::Arc;

use bytes::Bytes;
use podium_store::{Guard, Operation, Record, TRANSACTION_LIMIT_BYTES};

use super::resource_quota::QuotaGuard;
use crate::pipeline::admission_chain::Warnings;

/// Maximum operations per transaction: half of the store's limit, to keep the latency of a batch's first write low.
const OPERATIONS_MAX: usize = 512;
/// Size at which a transaction is full. One more object of any size still fits.
const FULL_BYTES: usize = TRANSACTION_LIMIT_BYTES / 2;

/// An object before and after a write. `old` is `None` for a creation, and `new` for a removal.
#[derive(Clone, Copy)]
pub(super) struct ObjectChange<'a> {
    pub(super) old: Option<&'a serde_json::Value>,
    pub(super) new: Option<&'a serde_json::Value>,
}

#[derive(Default)]
pub(super) struct PendingWrite {
    pub(super) guards: Vec<Guard>,
    pub(super) operations: Vec<Operation>,
    /// The namespace's ResourceQuota lock, held until the transaction commits.
    pub(super) quota_lock: QuotaGuard,
    /// Maximum store size after the transaction.
    pub(super) limit: Option<u64>,
    pub(super) warnings: Warnings,
    bytes: usize,
}

impl PendingWrite {
    /// Adds a precondition.
    pub(super) fn guard(&mut self, guard: Guard) {
        if !self.guards.contains(&guard) {
            self.guards.push(guard);
        }
    }

    /// Requires the record to be unchanged at commit.
    pub(super) fn guard_unchanged(&mut self, record: &Record) {
        self.guard(Guard::At(record.key.clone(), record.mod_revision));
    }

    /// Sets the store size limit. The lowest limit wins.
    pub(super) fn limit_store_size(&mut self, limit: Option<u64>) {
        self.limit = self.limit.into_iter().chain(limit).min();
    }

    /// Writes a value, replacing any pending write to the key.
    pub(super) fn put(&mut self, key: Arc<str>, value: impl Into<Bytes>) {
        let value = value.into();
        self.bytes += value.len();
        let put = Operation::Put { key, value };
        match self.operations.iter_mut().find(|operation| operation.key() == put.key()) {
            Some(pending) => *pending = put,
            None => self.operations.push(put),
        }
    }

    /// Removes a key.
    pub(super) fn delete(&mut self, key: Arc<str>) {
        self.operations.push(Operation::Delete { key });
    }

    /// Moves the operation on a key to the end, so that the transaction's revision is that key's resourceVersion.
    pub(super) fn order_last(&mut self, key: &str) {
        if let Some(index) = self.operations.iter().position(|operation| **operation.key() == *key)
        {
            self.operations[index..].rotate_left(1);
        }
    }

    /// Returns the pending value of a key.
    pub(super) fn value(&self, key: &str) -> Option<&Bytes> {
        self.operations.iter().find_map(|operation| match operation {
            Operation::Put { key: written, value } if **written == *key => Some(value),
            _ => None,
        })
    }

    /// Returns true if further writes need a new transaction.
    pub(super) fn is_full(&self) -> bool {
        self.operations.len() >= OPERATIONS_MAX || self.bytes >= FULL_BYTES
    }
}
