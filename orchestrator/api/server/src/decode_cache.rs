//! Cache of parsed store records, which avoids parsing the same JSON again for every request.
//!
//! The cache never changes behavior: a cached value always equals the result of parsing the record again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use podium_store::Record;

/// Maximum number of cache entries; exceeding it clears the cache. No cluster that fits in the store needs this many.
const ENTRIES_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct DecodeCache<Parsed>(Mutex<BTreeMap<String, CacheEntry<Parsed>>>);

#[derive(Debug)]
struct CacheEntry<Parsed> {
    records: Arc<[Arc<Record>]>,
    value: Arc<Parsed>,
}

impl<Parsed> Clone for CacheEntry<Parsed> {
    fn clone(&self) -> Self {
        Self { records: Arc::clone(&self.records), value: Arc::clone(&self.value) }
    }
}

impl<Parsed> Default for DecodeCache<Parsed> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Parsed> DecodeCache<Parsed> {
    /// Returns the parsed value for a cache key, parsing again only if its records changed.
    pub(crate) fn get_or_parse<'a, Records: Iterator<Item = &'a Arc<Record>>>(
        &self,
        cache_key: &str,
        records: impl Fn() -> Records,
        read: impl FnOnce(&[Arc<Record>]) -> Parsed,
    ) -> Arc<Parsed> {
        let lock = || self.0.lock_unpoisoned();
        let cached = lock().get(cache_key).cloned();
        // Records are immutable, so pointer equality is enough.
        if let Some(cached) = cached
            && records().map(Arc::as_ptr).eq(cached.records.iter().map(Arc::as_ptr))
        {
            return cached.value;
        }
        let records: Arc<[Arc<Record>]> = records().cloned().collect();
        let value = Arc::new(read(&records));
        let mut entries = lock();
        if records.is_empty() {
            entries.remove(cache_key);
            return value;
        }
        if entries.len() >= ENTRIES_MAX {
            entries.clear();
        }
        entries.insert(cache_key.to_owned(), CacheEntry { records, value: Arc::clone(&value) });
        value
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use podium_store::Revision;

    use super::*;

    fn record(value: &'static str) -> Arc<Record> {
        let revision = Revision(1);
        Arc::new(Record {
            key: "k".into(),
            value: value.into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
        })
    }

    #[test]
    fn record_is_reparsed_only_after_replacement() {
        let (memory, read) = (DecodeCache::default(), Cell::new(0));
        let look = |records: &[Arc<Record>]| {
            let text = memory.get_or_parse(
                "here",
                || records.iter(),
                |records| {
                    read.set(read.get() + 1);
                    records.iter().map(|it| it.value[0] as char).collect::<String>()
                },
            );
            (String::clone(&text), read.get())
        };
        let (a, b) = (record("a"), record("b"));
        let all = [a.clone(), b];
        assert_eq!(look(&all), ("ab".to_owned(), 1));
        assert_eq!(look(&all), ("ab".to_owned(), 1));
        assert_eq!(look(&[a.clone(), record("c")]), ("ac".to_owned(), 2));
        assert_eq!(look(&[a]), ("a".to_owned(), 3));
        assert_eq!(look(&[]), (String::new(), 4));
    }
}
