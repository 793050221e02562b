//! Immutable view of the store at one revision, cheap to create and retain.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;

use crate::record::{Operation, Record, Revision};

type Records = OrdMap<Arc<str>, Arc<Record>>;

/// All records of the store at one revision. Clones share the records, so cloning is cheap.
#[derive(Clone, Default)]
pub struct View {
    pub(crate) revision: Revision,
    records: Records,
    /// Total size of all keys and values, in bytes.
    bytes: usize,
    /// The sum of the records' hashes.
    hash: u64,
}

impl View {
    pub(crate) fn empty(revision: Revision) -> Self {
        Self { revision, ..Self::default() }
    }

    /// Inserts a record and returns the one that it replaces.
    pub(crate) fn insert(&mut self, record: Arc<Record>) -> Option<Arc<Record>> {
        self.bytes += record.bytes();
        self.hash = self.hash.wrapping_add(hash_record(&record));
        let previous = self.records.insert(record.key.clone(), record);
        self.hash = self.hash.wrapping_sub(previous.as_deref().map_or(0, hash_record));
        self.bytes -= previous.as_ref().map_or(0, |previous| previous.bytes());
        previous
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Arc<Record>> {
        let previous = self.records.remove(key)?;
        self.bytes -= previous.bytes();
        self.hash = self.hash.wrapping_sub(hash_record(&previous));
        Some(previous)
    }

    /// Members compare this, so the function must never change.
    pub(crate) fn hash(&self) -> u64 {
        self.hash.wrapping_add(self.revision.0)
    }

    /// All records, in the order of their keys.
    pub(crate) fn records(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.records.values()
    }

    /// Returns the total size of all keys and values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether these operations would pass a [`Guard::Bytes`](crate::Guard::Bytes) precondition with this size limit.
    #[must_use]
    pub fn has_room_for(&self, operations: &[Operation], limit: u64) -> bool {
        let after = operations.iter().fold(self.bytes, |bytes, operation| {
            let held = self.get(operation.key()).map_or(0, |record| record.bytes());
            let put = match operation {
                Operation::Put { key, value } => key.len() + value.len(),
                Operation::Delete { .. } => 0,
            };
            bytes + put - held
        });
        after <= self.bytes || after as u64 <= limit
    }

    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Arc<Record>> {
        self.records.get(key)
    }

    /// All records whose key starts with `prefix`, in the order of their keys.
    pub fn range<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Record>> + 'a {
        self.bounded(prefix, Bound::Included(prefix))
    }

    /// Like [`View::range`], but starts after the key `start_after`. Used for pagination.
    pub fn range_after<'a>(
        &'a self,
        prefix: &'a str,
        start_after: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Record>> + 'a {
        let start = if start_after < prefix {
            Bound::Included(prefix)
        } else {
            Bound::Excluded(start_after)
        };
        self.bounded(prefix, start)
    }

    fn bounded<'a>(
        &'a self,
        prefix: &'a str,
        start: Bound<&'a str>,
    ) -> impl Iterator<Item = &'a Arc<Record>> + 'a {
        self.records
            .range::<_, str>((start, Bound::Unbounded))
            .map(|(_, record)| record)
            .take_while(move |record| record.key.starts_with(prefix))
    }
}

fn hash_record(record: &Record) -> u64 {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(record.key.as_bytes()), &record.value);
    u64::from(checksum).wrapping_mul(record.mod_revision.0)
}

impl fmt::Debug for View {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "View({} keys at {})", self.len(), self.revision)
    }
}
