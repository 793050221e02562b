//! DNS query resolution, independent of the transport. Cluster names and cache hits are answered on the caller's
//! thread; a query that needs an upstream becomes a [`DeferredQuery`].

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, RwLock, RwLockWriteGuard};

use hickory_resolver::proto::ProtoError;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};
use podium_std_ext::RwLockExt as _;

use crate::forward::{CacheKey, ForwardResult, Forwarder, PendingQuery, Upstreams};
use crate::stats::{DnsStats, Outcome, Source};
use crate::wire::{self, DnsQuery, FastReply, InvalidQuery, Reply, TTL_SECONDS, Transport};
use crate::zone::{Answer, QueryType, RecordData, Zone};

/// The maximum length of a CNAME chain.
const ALIASES_MAX: usize = 8;
/// The minimum encoded size of an SRV or address record.
const RECORD_BYTES_MIN: usize = 16;

/// A node's DNS zone and forwarder. Clones share state.
#[derive(Clone)]
pub struct DnsResolver(Arc<Shared>);

struct Shared {
    zone: RwLock<Zone>,
    authority: SOA,
    /// The SOA record data in wire format.
    authority_bytes: Vec<u8>,
    forwarder: Forwarder,
    stats: Arc<DnsStats>,
}

/// Buffers reused across queries.
#[derive(Default)]
pub(crate) struct QueryBuffers {
    /// The encoded response.
    pub(crate) out: Vec<u8>,
    name: String,
}

/// The result of processing a DNS message.
pub(crate) enum Resolution {
    /// The response is in the output buffer.
    Answered,
    /// The query was forwarded upstream.
    Deferred(Box<DeferredQuery>),
    /// No response is sent.
    Ignored,
}

/// A query that awaits an upstream's response.
pub(crate) struct DeferredQuery {
    resolver: DnsResolver,
    query: DnsQuery,
    /// The cluster CNAME records that led to the forwarded name.
    aliases: Vec<Record>,
    pending: PendingQuery,
}

/// The result of resolving a query in the cluster zone.
enum ZoneLookup {
    Reply(Reply),
    /// The CNAME records that lead out of the zone, and the external name.
    External(Vec<Record>, Name),
}

impl DnsResolver {
    /// Creates a resolver without upstreams, which refuses names outside the zone.
    #[must_use]
    pub fn new(zone: Zone, stats: Arc<DnsStats>) -> Self {
        let name = |host| wire::name(&format!("{host}.{}", zone.domain())).unwrap_or_default();
        // There are no zone transfers, so only the negative caching TTL matters.
        let authority =
            SOA::new(name("ns.dns"), name("hostmaster"), 1, 7200, 1800, 86400, TTL_SECONDS);
        let mut authority_bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut authority_bytes);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        // Two names and five numbers always fit.
        let _ = authority.emit(&mut encoder);
        Self(Arc::new(Shared {
            zone: RwLock::new(zone),
            authority,
            authority_bytes,
            forwarder: Forwarder::default(),
            stats,
        }))
    }

    /// Locks the zone for writing. This blocks all queries, so hold it for one Service at a time.
    pub fn zone(&self) -> RwLockWriteGuard<'_, Zone> {
        self.0.zone.write_unpoisoned()
    }

    pub(crate) fn stats(&self) -> &DnsStats {
        &self.0.stats
    }

    /// Sets the upstream servers. A change clears the cache.
    pub fn forward_to(&self, upstreams: &Upstreams) {
        self.0.stats.set_upstreams(self.0.forwarder.route(upstreams));
    }

    /// Answers a DNS message from the zone or the cache into `buffers.out`, or forwards it upstream.
    pub(crate) fn answer(
        &self,
        message: &[u8],
        (client, transport): (IpAddr, Transport),
        buffers: &mut QueryBuffers,
    ) -> Resolution {
        let query = match DnsQuery::read(message, transport) {
            Ok(query) => query,
            Err(invalid) => return self.refuse(invalid, &mut buffers.out),
        };
        let (aliases, name) = {
            let zone = self.0.zone.read_unpoisoned();
            wire::normalize(&query.query.name, &mut buffers.name);
            let answer = zone.lookup(&buffers.name, to_query_type(&query));
            if let Some((code, fast_reply)) = self.find_fast_reply(&zone, &buffers.name, &answer) {
                let written = query.write_fast(message, fast_reply, &mut buffers.out);
                return self.finish(Source::Cluster, code, written);
            }
            match self.build_reply(&zone, &query, answer, &mut buffers.name) {
                ZoneLookup::Reply(reply) => {
                    return self.reply(Source::Cluster, &query, reply, &mut buffers.out);
                }
                ZoneLookup::External(aliases, name) => (aliases, name),
            }
        };
        let key = CacheKey { name, kind: query.query.query_type, dnssec: query.dnssec_flags() };
        match self.0.forwarder.resolve(client, key, &buffers.name) {
            ForwardResult::Now(source, reply) => {
                self.reply(source, &query, prepend_aliases(aliases, reply), &mut buffers.out)
            }
            ForwardResult::Later(pending) => Resolution::Deferred(Box::new(DeferredQuery {
                resolver: self.clone(),
                query,
                aliases,
                pending,
            })),
        }
    }

    /// Returns the reply for an answer that needs no records to be built: addresses, or a negative answer.
    fn find_fast_reply<'a>(
        &'a self,
        zone: &'a Zone,
        name: &str,
        answer: &'a Answer<'_>,
    ) -> Option<(ResponseCode, FastReply<'a>)> {
        let code = match answer {
            Answer::Addresses(addresses) => {
                return Some((ResponseCode::NoError, FastReply::Addresses(addresses)));
            }
            Answer::NoData => ResponseCode::NoError,
            Answer::NoSuchName => ResponseCode::NXDomain,
            Answer::Records(_) | Answer::Alias(_) | Answer::NotKnownYet | Answer::OutOfZone => {
                return None;
            }
        };
        let apex = zone.apex(name);
        let authority = self.0.authority_bytes.as_slice();
        Some((code, FastReply::Nothing { code, apex, authority }))
    }

    /// Converts a zone answer to records, following CNAMEs. `normalized` always holds the last name in the chain.
    fn build_reply<'a>(
        &self,
        zone: &'a Zone,
        query: &DnsQuery,
        mut answer: Answer<'a>,
        normalized: &mut String,
    ) -> ZoneLookup {
        let mut reply = Reply { is_authoritative: true, ..Reply::default() };
        let mut name = query.query.name.clone();
        while let Answer::Alias(target) = answer {
            let target = &*target;
            let next = match wire::name(target) {
                Some(next) if reply.answers.len() < ALIASES_MAX => next,
                Some(_) | None => {
                    return ZoneLookup::Reply(Reply::from_code(ResponseCode::ServFail));
                }
            };
            reply.answers.push(record(name, RData::CNAME(CNAME(next.clone()))));
            wire::normalize(&next, normalized);
            name = next;
            answer = zone.lookup(normalized, to_query_type(query));
        }
        match answer {
            Answer::OutOfZone => return ZoneLookup::External(reply.answers, name),
            Answer::NotKnownYet | Answer::Alias(_) => {
                reply = Reply::from_code(ResponseCode::ServFail);
            }
            Answer::Addresses(addresses) => {
                let fitting = addresses.iter().take(records_max(query));
                reply
                    .answers
                    .extend(fitting.map(|address| record(name.clone(), RData::from(*address))));
            }
            Answer::Records(records) => {
                records.into_iter().for_each(|data| self.add_record(&name, data, &mut reply));
            }
            Answer::NoData | Answer::NoSuchName => {
                if answer == Answer::NoSuchName {
                    reply.code = ResponseCode::NXDomain;
                }
                let apex = wire::name(zone.apex(normalized));
                let authority = RData::SOA(self.0.authority.clone());
                reply.authorities.extend(apex.map(|apex| record(apex, authority)));
            }
        }
        ZoneLookup::Reply(reply)
    }

    /// Adds one record to the reply. An SRV record also adds its target's addresses to the additional section.
    fn add_record(&self, name: &Name, data: RecordData, reply: &mut Reply) {
        const PRIORITY: u16 = 0;
        const WEIGHT: u16 = 100;
        let data = match data {
            RecordData::Alias(target) => {
                wire::name(&target).map(|target| RData::CNAME(CNAME(target)))
            }
            RecordData::Pointer(target) => {
                wire::name(&target).map(|target| RData::PTR(PTR(target)))
            }
            RecordData::NameServer(target) => {
                wire::name(&target).map(|target| RData::NS(NS(target)))
            }
            RecordData::Text(text) => Some(RData::TXT(TXT::new(vec![text.to_owned()]))),
            RecordData::Authority => Some(RData::SOA(self.0.authority.clone())),
            RecordData::Server { port, target, addresses } => wire::name(&target).map(|target| {
                // SRV records of the same target are adjacent.
                if reply.additionals.last().is_none_or(|last| last.name != target) {
                    let address_records =
                        addresses.iter().map(|&address| record(target.clone(), address.into()));
                    reply.additionals.extend(address_records);
                }
                RData::SRV(SRV::new(PRIORITY, WEIGHT, port, target))
            }),
        };
        reply.answers.extend(data.map(|data| record(name.clone(), data)));
    }

    fn refuse(&self, invalid: InvalidQuery, out: &mut Vec<u8>) -> Resolution {
        match invalid {
            InvalidQuery::Ignored => Resolution::Ignored,
            InvalidQuery::Refused(metadata, code) => {
                self.finish(Source::Cluster, code, wire::write_error(&metadata, code, out))
            }
            InvalidQuery::Declined(query, code) => {
                self.reply(Source::Cluster, &query, Reply::from_code(code), out)
            }
        }
    }

    /// Encodes `reply` into `out`, or SERVFAIL if that fails.
    fn reply(
        &self,
        source: Source,
        query: &DnsQuery,
        mut reply: Reply,
        out: &mut Vec<u8>,
    ) -> Resolution {
        query.rotate(&mut reply.answers);
        if query.write_reply(&reply, out).is_ok() {
            return self.finish(source, reply.code, Ok(()));
        }
        // The upstream's response could be parsed but not encoded again.
        let code = ResponseCode::ServFail;
        self.finish(source, code, query.write_reply(&Reply::from_code(code), out))
    }

    /// Counts a response in the statistics. It is sent only if it was `written`.
    fn finish(
        &self,
        source: Source,
        code: ResponseCode,
        written: Result<(), ProtoError>,
    ) -> Resolution {
        let outcome = match code {
            ResponseCode::NoError => Outcome::NoError,
            ResponseCode::NXDomain => Outcome::NoSuchName,
            ResponseCode::ServFail => Outcome::Failure,
            _ => Outcome::Refused,
        };
        self.0.stats.counter(source, outcome).fetch_add(1, Ordering::Relaxed);
        if written.is_ok() { Resolution::Answered } else { Resolution::Ignored }
    }
}

impl DeferredQuery {
    /// Waits for the response, which takes at most a few seconds even if upstreams are down.
    pub(crate) async fn answer(self) -> Option<Vec<u8>> {
        let reply = prepend_aliases(self.aliases, self.pending.reply().await);
        let mut out = Vec::new();
        let step = self.resolver.reply(Source::Upstream, &self.query, reply, &mut out);
        matches!(step, Resolution::Answered).then_some(out)
    }
}

/// Prepends the cluster's CNAME records to an upstream's reply.
fn prepend_aliases(mut aliases: Vec<Record>, reply: Reply) -> Reply {
    if aliases.is_empty() {
        return reply;
    }
    aliases.extend(reply.answers);
    Reply { answers: aliases, is_authoritative: true, is_authentic: false, ..reply }
}

fn record(name: Name, data: RData) -> Record {
    Record::from_rdata(name, TTL_SECONDS, data)
}

/// The number of records to look up: one more than fits in the response, so that truncation is detected.
fn records_max(query: &DnsQuery) -> usize {
    usize::from(query.max_response_bytes) / RECORD_BYTES_MIN + 1
}

fn to_query_type(query: &DnsQuery) -> QueryType {
    match query.query.query_type {
        // An ANY query may be answered with a subset of the records (RFC 8482).
        RecordType::A | RecordType::ANY => QueryType::V4,
        RecordType::AAAA => QueryType::V6,
        RecordType::CNAME => QueryType::Alias,
        RecordType::PTR => QueryType::Pointer,
        RecordType::SRV => QueryType::Servers(records_max(query)),
        RecordType::TXT => QueryType::Text,
        RecordType::NS => QueryType::NameServer,
        RecordType::SOA => QueryType::Authority,
        _ => QueryType::Other,
    }
}

#[cfg(test)]
mod tests;
