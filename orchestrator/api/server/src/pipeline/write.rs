//! One transaction while it is being decided: what it rests on, and what it changes.

use std::sync::Arc;

use bytes::Bytes;
use podium_store::{Guard, Operation, Record, TRANSACTION_LIMIT_BYTES};

use super::resource_quota::QuotaGuard;
use crate::pipeline::admission_chain::Warnings;

/// A store takes twice as many operations; but what is written first shall not wait for long.
const MOST_OPERATIONS: usize = 512;
/// Nothing is added to a transaction that is as large as this. One object fits beside it, however large it is.
const FULL_BYTES: usize = TRANSACTION_LIMIT_BYTES / 2;

/// See the module.
#[derive(Default)]
pub(super) struct PendingWrite {
    pub(super) guards: Vec<Guard>,
    pub(super) operations: Vec<Operation>,
    /// Kept until it is committed.
    pub(super) turn: QuotaGuard,
    /// The most bytes that the store may hold behind it.
    pub(super) limit: Option<u64>,
    /// What the client is to hear about it.
    pub(super) warnings: Warnings,
    bytes: usize,
}

impl PendingWrite {
    /// Refuses it if this does not hold any more.
    pub(super) fn guard(&mut self, guard: Guard) {
        if !self.guards.contains(&guard) {
            self.guards.push(guard);
        }
    }

    /// Refuses it if this object has changed since.
    pub(super) fn rest_on(&mut self, record: &Record) {
        self.guard(Guard::At(record.key.clone(), record.mod_revision));
    }

    /// Refuses it if the store grows beyond this. The lowest limit counts.
    pub(super) fn end_at(&mut self, limit: Option<u64>) {
        self.limit = self.limit.into_iter().chain(limit).min();
    }

    /// Writes a value, in place of one that was to be written there.
    pub(super) fn put(&mut self, key: Arc<str>, value: impl Into<Bytes>) {
        let value = value.into();
        self.bytes += value.len();
        let put = Operation::Put { key, value };
        match self.operations.iter_mut().find(|it| it.key() == put.key()) {
            Some(present) => *present = put,
            None => self.operations.push(put),
        }
    }

    /// Removes a key.
    pub(super) fn delete(&mut self, key: Arc<str>) {
        self.operations.push(Operation::Delete { key });
    }

    /// The value that it writes there so far.
    pub(super) fn value(&self, key: &str) -> Option<&Bytes> {
        self.operations.iter().find_map(|operation| match operation {
            Operation::Put { key: written, value } if **written == *key => Some(value),
            _ => None,
        })
    }

    /// Whether more belongs into a transaction of its own.
    pub(super) fn is_full(&self) -> bool {
        self.operations.len() >= MOST_OPERATIONS || self.bytes >= FULL_BYTES
    }
}
