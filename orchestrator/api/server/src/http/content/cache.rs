//! Short-lived cache of encoded objects. Watchers of one event, and clients that list at the same time, share one
//! encoding.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use podium_limits::sizing::API_ENCODING_CACHE_BYTES;
use podium_std_ext::MutexExt as _;
use podium_store::{Record, Revision};
use podium_types::Resource;

use super::negotiate::Encoding;
use crate::pipeline::ServedObject;

/// The memory of an entry besides the encoded object.
const ENTRY_BYTES: usize = 256;
/// The cache is emptied this long after its first entry, so that an idle server holds no memory.
const LIFETIME: Duration = Duration::from_secs(10);

/// The behaviour of a full cache.
#[derive(Clone, Copy)]
pub(super) enum WhenFull {
    /// Keep the entries. A list that is larger than the cache would evict each object before its next use.
    Keep,
    /// Drop all entries. A new watch event is more likely to be needed than older ones.
    Clear,
}

/// Clones share the entries.
#[derive(Clone, Default)]
pub(in crate::http) struct EncodingCache(Arc<Mutex<State>>);

/// The addresses of the immutable record and of its resource, the resourceVersion, and the encoding.
type Key = (usize, usize, Revision, Encoding);

#[derive(Default)]
struct State {
    entries: HashMap<Key, Entry>,
    bytes: usize,
}

struct Entry {
    encoded: Bytes,
    /// Prevents the reuse of the addresses in the key.
    _addresses: (Weak<Record>, Weak<Resource>),
}

impl EncodingCache {
    /// Returns the cached encoding of a stored object, or else calls `encode`, which must depend only on the object and
    /// the encoding. `when_full` selects whether a full cache is cleared for the new entry or kept as it is.
    pub(super) fn get_or_encode<E>(
        &self,
        object: &ServedObject,
        encoding: Encoding,
        when_full: WhenFull,
        encode: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        let Some((record, revision)) = object.stored() else { return encode() };
        let resource = object.resource();
        let key = (Arc::as_ptr(record).addr(), Arc::as_ptr(resource).addr(), revision, encoding);
        if let Some(entry) = self.lock().entries.get(&key) {
            return Ok(entry.encoded.clone());
        }
        let encoded = encode()?;
        let mut state = self.lock();
        let bytes = encoded.len() + ENTRY_BYTES;
        let was_empty = state.bytes == 0;
        let capacity_bytes = API_ENCODING_CACHE_BYTES.get();
        match when_full {
            // Lists leave some room for watch events.
            WhenFull::Keep if state.bytes + bytes > capacity_bytes / 8 * 7 => return Ok(encoded),
            WhenFull::Clear if state.bytes + bytes > capacity_bytes => *state = State::default(),
            WhenFull::Keep | WhenFull::Clear => {}
        }
        if was_empty {
            podium_tasks::spawn(self.clone().expire());
        }
        state.bytes += bytes;
        // The key holds addresses. These weak references keep them from being reused.
        let addresses = (Arc::downgrade(record), Arc::downgrade(resource));
        // The copy has no spare capacity.
        let entry = Entry { encoded: Bytes::copy_from_slice(&encoded), _addresses: addresses };
        state.entries.insert(key, entry);
        Ok(encoded)
    }

    async fn expire(self) {
        tokio::time::sleep(LIFETIME).await;
        let _dropped_after_the_lock = std::mem::take(&mut *self.lock());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock_unpoisoned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object() -> ServedObject {
        let (key, value, revision) = ("k".into(), Bytes::new(), Revision(1));
        let record =
            Record { key, value, create_revision: revision, mod_revision: revision, version: 1 };
        ServedObject::record(
            Arc::new(Resource::clone(&podium_types::kinds::served()[0])),
            Arc::new(record),
        )
    }

    /// Requests an object whose encoding has 3 MiB.
    fn is_hit(
        cache: &EncodingCache,
        object: &ServedObject,
        encoding: Encoding,
        when_full: WhenFull,
    ) -> bool {
        let mut is_hit = true;
        let encode = || {
            is_hit = false;
            Ok::<_, ()>(vec![0; 3 << 20].into())
        };
        cache.get_or_encode(object, encoding, when_full, encode).expect("encoded");
        is_hit
    }

    #[tokio::test(start_paused = true)]
    async fn each_encoding_is_cached_until_it_expires() {
        let (cache, object) = (EncodingCache::default(), object());
        let both = || {
            [Encoding::Json, Encoding::Protobuf]
                .map(|it| is_hit(&cache, &object, it, WhenFull::Keep))
        };
        assert_eq!([both(), both()], [[false; 2], [true; 2]]);
        tokio::time::sleep(2 * LIFETIME).await;
        assert_eq!(both(), [false; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn full_cache_admits_watch_events_but_not_list_items() {
        let (cache, objects) = (EncodingCache::default(), [object(), object(), object()]);
        let all =
            |when_full| objects.each_ref().map(|it| is_hit(&cache, it, Encoding::Json, when_full));
        assert_eq!([all(WhenFull::Keep), all(WhenFull::Keep)], [[false; 3], [true, true, false]]);
        assert_eq!(
            [all(WhenFull::Clear), all(WhenFull::Keep)],
            [[true, true, false], [false, false, true]]
        );
        assert!(cache.lock().bytes <= API_ENCODING_CACHE_BYTES.get());
    }
}
