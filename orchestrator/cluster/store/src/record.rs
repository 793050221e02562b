//! Store data model: records, guards (preconditions), transactions and outcomes (the counterpart of etcd's KeyValue,
//! Compare and Txn).
//!
//! These types are never serialized directly: [`crate::format`] defines the stable encodings and conversions.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::StoreError;

/// Maximum value size: etcd's limit, which clients already respect.
pub const VALUE_LIMIT_BYTES: usize = 1536 * 1024;
/// Maximum key size. It fits four 253-byte Kubernetes names and a prefix.
pub const KEY_LIMIT_BYTES: usize = 1536;
/// Maximum operations per transaction. Scheduler batches are the largest in practice.
pub const OPERATION_LIMIT: usize = 1024;
/// Maximum total size of a transaction's keys and values, which keeps a log record well below the frame limit.
pub const TRANSACTION_LIMIT_BYTES: usize = 8 * 1024 * 1024;
/// Writing a little-endian u64 to this key raises the transaction's revision to at least that value.
pub(crate) const LEAP_KEY: &str = "/store/leap";

/// The cluster-wide revision, exposed by the API as `resourceVersion`.
///
/// It is 0 for the empty store and increases by one per event, or by one for a transaction without events. Below
/// [`FeatureLevel::EVENT_REVISIONS`](crate::FeatureLevel), the events of a transaction share one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision(pub u64);

impl Revision {
    /// The revision of the empty store, before any transaction.
    pub const ZERO: Self = Self(0);

    /// The revision after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A key with its value and revision metadata.
#[derive(Clone, PartialEq, Eq)]
pub struct Record {
    pub key: Arc<str>,
    pub value: Bytes,
    /// The revision that created the key, or created it again after its last deletion.
    pub create_revision: Revision,
    /// The revision of the last put. This is what [`Guard::At`] compares.
    pub mod_revision: Revision,
    /// How many times the key has been written since `create_revision`, starting at 1.
    pub version: u64,
}

impl Record {
    /// The size counted by [`Guard::Bytes`].
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, value, create_revision, mod_revision, version } = self;
        let bytes = value.len();
        write!(formatter, "{key}@{mod_revision} (created {create_revision}, v{version}, {bytes} B)")
    }
}

/// A transaction precondition. If one fails, the whole transaction is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Guard {
    /// The key does not exist.
    Absent(Arc<str>),
    /// The key exists and was last modified at exactly this revision.
    At(Arc<str>, Revision),
    /// The key exists.
    Exists(Arc<str>),
    /// After the transaction, the total size of keys and values is at most this many bytes or has not grown. This must
    /// be the last guard. It always passes until all members support
    /// [`FeatureLevel::BYTE_LIMIT`](crate::FeatureLevel::BYTE_LIMIT).
    Bytes(u64),
}

impl Guard {
    /// Returns the key that this precondition checks, if any.
    #[must_use]
    pub fn key(&self) -> Option<&Arc<str>> {
        match self {
            Self::Absent(key) | Self::At(key, _) | Self::Exists(key) => Some(key),
            Self::Bytes(_) => None,
        }
    }
}

/// A change to one key. A transaction has at most one operation per key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Creates or replaces the key.
    Put { key: Arc<str>, value: Bytes },
    /// Removes the key. Deleting a missing key does nothing and emits no event.
    Delete { key: Arc<str> },
}

impl Operation {
    /// The key that is changed.
    #[must_use]
    pub fn key(&self) -> &Arc<str> {
        match self {
            Self::Put { key, .. } | Self::Delete { key } => key,
        }
    }

    /// Returns the requested revision if this operation is a revision bump, which makes the store skip ahead to that
    /// revision.
    pub(crate) fn leap(&self) -> Option<Revision> {
        match self {
            Self::Put { key, value } if **key == *LEAP_KEY => {
                Some(Revision(u64::from_le_bytes(value[..].try_into().ok()?)))
            }
            Self::Put { .. } | Self::Delete { .. } => None,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Put { key, value } => key.len() + value.len(),
            Self::Delete { key } => key.len(),
        }
    }
}

/// A unique transaction ID, which the client takes from [`podium_std_ext::draw_unique`] and reuses for retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TransactionId(pub u128);

impl fmt::Display for TransactionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", self.0)
    }
}

/// Preconditions (guards) and operations that are applied atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// Idempotency key: repeating an ID returns the first outcome and changes nothing.
    pub id: TransactionId,
    /// The preconditions, all of which must hold.
    pub guards: Vec<Guard>,
    /// The changes to apply if all preconditions hold.
    pub operations: Vec<Operation>,
}

impl Transaction {
    /// The limit in the transaction's [`Guard::Bytes`], if it has one.
    #[must_use]
    pub fn byte_limit(&self) -> Option<u64> {
        match self.guards.last() {
            Some(Guard::Bytes(limit)) => Some(*limit),
            Some(Guard::Absent(_) | Guard::At(..) | Guard::Exists(_)) | None => None,
        }
    }

    /// Checks the transaction's structure and size, independently of the state. Fails with [`StoreError::TooLarge`] or
    /// [`StoreError::Invalid`].
    pub fn validate(&self) -> Result<(), StoreError> {
        let invalid = |reason: String| Err(StoreError::Invalid { reason });
        if self.operations.len() > OPERATION_LIMIT || self.guards.len() > OPERATION_LIMIT {
            return invalid(format!("more than {OPERATION_LIMIT} guards or operations"));
        }
        let limits = self.guards.iter().filter(|guard| matches!(guard, Guard::Bytes(_))).count();
        if limits > usize::from(self.byte_limit().is_some()) {
            return invalid("the byte limit must be the last guard".to_owned());
        }
        let guarded = self.guards.iter().filter_map(Guard::key);
        let keys = guarded.chain(self.operations.iter().map(Operation::key));
        for key in keys {
            if key.is_empty() || key.len() > KEY_LIMIT_BYTES {
                return invalid(format!(
                    "a store key has an invalid length of {} bytes",
                    key.len()
                ));
            }
        }
        let mut seen = std::collections::BTreeSet::new();
        let mut total = 0;
        for operation in &self.operations {
            if !seen.insert(operation.key()) {
                return invalid(format!("more than one operation on the key {}", operation.key()));
            }
            if let Operation::Put { value, .. } = operation
                && value.len() > VALUE_LIMIT_BYTES
            {
                return Err(StoreError::TooLarge { bytes: value.len(), limit: VALUE_LIMIT_BYTES });
            }
            total += operation.bytes();
        }
        if total > TRANSACTION_LIMIT_BYTES {
            return Err(StoreError::TooLarge { bytes: total, limit: TRANSACTION_LIMIT_BYTES });
        }
        Ok(())
    }
}

/// The result of a transaction. It is cached by ID for a while, so that retries get the same result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// All preconditions held and all operations were applied.
    Committed {
        /// The store's revision after the transaction, which is that of its last event.
        revision: Revision,
    },
    /// A precondition failed, and nothing was changed.
    Refused {
        /// Index of the first failed precondition in the transaction's `guards`.
        guard: usize,
        /// The current record of the key that the failed precondition checks, if any. The outcome of a retry omits a
        /// large record.
        current: Option<Arc<Record>>,
    },
}
