//! I/O-free cache of upstream DNS responses.
//!
//! Responses are stored in wire format, so their size is known, and only under the query that they answer, so a
//! response cannot poison the entry of another name. Eviction uses two generations: when the young generation is full,
//! it replaces the old one. This drops the entries that were not used since the previous replacement.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::RData;
use podium_limits::sizing;

use super::CacheKey;
use crate::wire::Reply;

/// The overhead per entry beyond its response and name, including spare map capacity.
const ENTRY_BYTES: usize = 256;
/// The largest cached response. A few very large ones would evict all others.
const ANSWER_BYTES_MAX: usize = 8192;
/// The TTL cap, which limits how long a wrong upstream response persists.
const TTL_MAX_SECONDS: u32 = 30;
/// The caching time for failures, the minimum of RFC 9520. It shields a failing server from immediate retries.
const FAILURE_SECONDS: u32 = 1;

/// The capacity of each of the cache's two generations (young and old).
fn generation_bytes() -> usize {
    sizing::DNS_CACHE_BYTES.get() / 2
}

/// An upstream's response. The default value means that none arrived.
#[derive(Clone, Debug)]
pub(crate) struct CachedResponse {
    message: Option<Arc<[u8]>>,
    code: ResponseCode,
    ttl_seconds: u32,
}

impl Default for CachedResponse {
    fn default() -> Self {
        Self { message: None, code: ResponseCode::ServFail, ttl_seconds: FAILURE_SECONDS }
    }
}

impl CachedResponse {
    /// Wraps a response for the cache. `message` must be the parsed form of `bytes`.
    pub(super) fn new(bytes: &[u8], message: &Message) -> Self {
        let code = match message.metadata.response_code {
            code @ (ResponseCode::NoError | ResponseCode::NXDomain) => code,
            code @ ResponseCode::Refused => return Self { code, ..Self::default() },
            _ => return Self::default(),
        };
        // Negative responses are cached for the SOA minimum, and not at all without an SOA (RFC 2308, 5).
        let negative_ttl = message.authorities.iter().find_map(|record| match &record.data {
            RData::SOA(authority) => Some(authority.minimum),
            _ => None,
        });
        let has_answers = code == ResponseCode::NoError && !message.answers.is_empty();
        let ttl_limit = negative_ttl.unwrap_or(if has_answers { TTL_MAX_SECONDS } else { 0 });
        let record_ttls = message.all_sections().map(|record| record.ttl);
        let ttl_seconds = record_ttls.fold(ttl_limit.min(TTL_MAX_SECONDS), u32::min);
        Self { message: Some(bytes.into()), code, ttl_seconds }
    }

    /// Returns whether the response is conclusive, so that no other upstream need be queried.
    pub(super) fn is_answer(&self) -> bool {
        self.message.is_some()
    }

    /// Builds a reply with TTLs reduced by `age`.
    pub(super) fn reply(&self, age: Duration) -> Reply {
        let message = self.message.as_deref().and_then(|bytes| Message::from_vec(bytes).ok());
        let Some(Message { metadata, mut answers, mut authorities, mut additionals, .. }) = message
        else {
            return Reply::from_code(self.code);
        };
        for record in answers.iter_mut().chain(&mut authorities).chain(&mut additionals) {
            record.ttl = record.ttl.saturating_sub(age.as_secs() as u32);
        }
        let is_authentic = metadata.authentic_data;
        Reply { is_authentic, answers, authorities, additionals, ..Reply::from_code(self.code) }
    }

    fn bytes(&self) -> usize {
        self.message.as_ref().map_or(0, |message| message.len())
    }
}

#[derive(Default)]
pub(super) struct Cache {
    young: HashMap<CacheKey, (CachedResponse, Instant)>,
    young_bytes: usize,
    old: HashMap<CacheKey, (CachedResponse, Instant)>,
}

impl Cache {
    /// Returns a cached response and its age.
    pub(super) fn get(
        &mut self,
        key: &CacheKey,
        now: Instant,
    ) -> Option<(CachedResponse, Duration)> {
        if let Some((key, (response, received_at))) = self.old.remove_entry(key) {
            self.put(key, response, received_at);
        }
        let (response, received_at) = self.young.get(key)?;
        let age = now.saturating_duration_since(*received_at);
        (age.as_secs() < u64::from(response.ttl_seconds)).then(|| (response.clone(), age))
    }

    /// Caches a response unless it has no TTL or is too large. Entries go into the young generation. When that is full,
    /// it replaces the old one, whose entries are evicted.
    pub(super) fn put(&mut self, key: CacheKey, response: CachedResponse, received_at: Instant) {
        if response.ttl_seconds == 0 || response.bytes() > ANSWER_BYTES_MAX {
            return;
        }
        let name_bytes = key.name.len();
        let entry_bytes = |response: &CachedResponse| ENTRY_BYTES + name_bytes + response.bytes();
        self.old.remove(&key);
        self.young_bytes -=
            self.young.remove(&key).map_or(0, |(replaced, _)| entry_bytes(&replaced));
        if self.young_bytes + entry_bytes(&response) > generation_bytes() {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += entry_bytes(&response);
        self.young.insert(key, (response, received_at));
    }
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::OpCode;
    use hickory_resolver::proto::rr::rdata::{A, SOA};
    use hickory_resolver::proto::rr::{Name, Record, RecordType};

    use super::*;
    use crate::wire;

    fn key(number: usize) -> CacheKey {
        let name = wire::name(&format!("n{number}.example.org")).expect("a name");
        CacheKey { name, kind: RecordType::A, dnssec: crate::wire::DnssecFlags::default() }
    }

    fn response(
        code: ResponseCode,
        address_ttl: Option<u32>,
        absence: Option<u32>,
    ) -> CachedResponse {
        let mut message = Message::error_msg(1, OpCode::Query, code);
        let record = |ttl, data| Record::from_rdata(Name::root(), ttl, data);
        let authority = |least| RData::SOA(SOA::new(Name::root(), Name::root(), 1, 1, 1, 1, least));
        message.answers.extend(address_ttl.map(|ttl| record(ttl, RData::A(A::new(192, 0, 2, 1)))));
        message.authorities.extend(absence.map(|least| record(3600, authority(least))));
        CachedResponse::new(&message.to_vec().expect("a message"), &message)
    }

    #[test]
    fn entries_expire_at_their_ttl_capped_at_30_seconds() {
        for (said, seconds) in [
            (response(ResponseCode::NoError, Some(7), None), 7),
            (response(ResponseCode::NoError, Some(86_400), None), 30),
            (response(ResponseCode::NoError, Some(0), None), 0),
            (response(ResponseCode::NoError, None, Some(9)), 9),
            (response(ResponseCode::NXDomain, None, Some(9)), 9),
            (response(ResponseCode::NXDomain, None, None), 0),
            (response(ResponseCode::ServFail, Some(60), None), 1),
        ] {
            let (mut cache, came) = (Cache::default(), Instant::now());
            cache.put(key(0), said.clone(), came);
            let is_kept = |after| cache.get(&key(0), came + Duration::from_secs(after)).is_some();
            assert_eq!((0..100).map(is_kept).filter(|it| *it).count(), seconds, "{said:?}");
        }
    }

    #[test]
    fn cached_reply_has_reduced_ttl() {
        let reply = response(ResponseCode::NoError, Some(60), None).reply(Duration::from_secs(20));
        assert_eq!(reply.answers[0].ttl, 40);
    }

    #[test]
    fn full_cache_stays_bounded_and_keeps_recently_used_entries() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        let said = response(ResponseCode::NoError, Some(60), None);
        for number in 0..6000 {
            cache.put(key(number), said.clone(), now);
            assert!(cache.get(&key(0), now).is_some());
        }
        assert!((cache.young.len() + cache.old.len()) * ENTRY_BYTES <= 2 * generation_bytes());
        assert!(cache.get(&key(1), now).is_none());
    }
}
