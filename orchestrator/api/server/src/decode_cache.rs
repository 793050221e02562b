//! Cache of parsed store records, which avoids parsing the same JSON again for every request.
//!
//! The cache never changes behavior: a cached value always equals the result of parsing the record again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use podium_store::Record;

/// Maximum cache keys, more than any cluster that fits in the store uses. Exceeding it clears the cache.
const ENTRIES_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct DecodeCache<Text>(Mutex<BTreeMap<String, CacheEntry<Text>>>);

#[derive(Debug)]
struct CacheEntry<Text> {
    records: Arc<[Arc<Record>]>,
    text: Arc<Text>,
}

impl<Text> Clone for CacheEntry<Text> {
    fn clone(&self) -> Self {
        Self { records: Arc::clone(&self.records), text: Arc::clone(&self.text) }
    }
}

impl<Text> Default for DecodeCache<Text> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Text> DecodeCache<Text> {
    /// Returns the parsed value for a cache key, parsing again only if its records changed.
    pub(crate) fn get_or_parse<'a, Records: Iterator<Item = &'a Arc<Record>>>(
        &self,
        cache_key: &str,
        records: impl Fn() -> Records,
        read: impl FnOnce(&[Arc<Record>]) -> Text,
    ) -> Arc<Text> {
        let places = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = places().get(cache_key).cloned();
        // Records are immutable, so pointer equality is enough.
        let is_same = |known: &CacheEntry<Text>| {
            records().map(Arc::as_ptr).eq(known.records.iter().map(Arc::as_ptr))
        };
        if let Some(known) = known.filter(is_same) {
            return known.text;
        }
        let records: Arc<[Arc<Record>]> = records().cloned().collect();
        let text = Arc::new(read(&records));
        let remembered = CacheEntry { records, text: Arc::clone(&text) };
        let mut places = places();
        if remembered.records.is_empty() {
            places.remove(cache_key);
            return text;
        }
        if places.len() >= ENTRIES_MAX {
            places.clear();
        }
        places.insert(cache_key.to_owned(), remembered);
        text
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
