//! From a question to its answer, whichever way it came.
//!
//! What is known is answered at once, by the caller's own thread; only what must be asked elsewhere is answered [`DeferredQuery`].

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};

use hickory_resolver::proto::ProtoError;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};

use crate::forward::{CacheKey, ForwardResult, Forwarder, PendingQuery, Upstreams};
use crate::stats::{DnsStats, Outcome, Source};
use crate::wire::{self, DnsQuery, FastReply, InvalidQuery, Reply, TTL_SECONDS, Transport};
use crate::zone::{Answer, QueryType, RecordData, Zone};

/// An alias may lead to another one, but not for ever.
const ALIASES_MAX: usize = 8;
/// No SRV record is shorter than this, and none of an address.
const RECORD_BYTES_MIN: usize = 16;

/// All that a node knows of names. Cheap to clone; clones are the same.
#[derive(Clone)]
pub struct DnsResolver(Arc<Shared>);

struct Shared {
    zone: RwLock<Zone>,
    authority: SOA,
    /// The same as it is sent.
    authority_bytes: Vec<u8>,
    forwarder: Forwarder,
    observed: Arc<DnsStats>,
}

/// What answering needs, kept from one question to the next.
#[derive(Default)]
pub(crate) struct QueryBuffers {
    /// The answer.
    pub(crate) out: Vec<u8>,
    name: String,
}

/// What becomes of a message.
pub(crate) enum Resolution {
    /// The answer is on the desk.
    Answered,
    /// Somebody else is asked.
    Later(Box<DeferredQuery>),
    /// It gets none.
    Ignored,
}

/// A question that waits for an upstream.
pub(crate) struct DeferredQuery {
    names: DnsResolver,
    question: DnsQuery,
    /// Those of the cluster that have led to the name that is asked for.
    aliases: Vec<Record>,
    pending: PendingQuery,
}

/// How far the zone gets with a question.
enum ZoneLookup {
    Reply(Reply),
    /// The aliases that lead out of it, and where to.
    Elsewhere(Vec<Record>, Name),
}

impl DnsResolver {
    /// Without upstreams: other names than the zone's are refused.
    #[must_use]
    pub fn new(zone: Zone, observed: Arc<DnsStats>) -> Self {
        let name = |host| wire::name(&format!("{host}.{}", zone.domain())).unwrap_or_default();
        // Nobody copies the zone, so only the last figure means anything.
        let authority =
            SOA::new(name("ns.dns"), name("hostmaster"), 1, 7200, 1800, 86400, TTL_SECONDS);
        let mut authority_bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut authority_bytes);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        // Two names and five numbers always fit.
        let _ = authority.emit(&mut encoder);
        let (zone, forwarder) = (RwLock::new(zone), Forwarder::default());
        Self(Arc::new(Shared { zone, authority, authority_bytes, forwarder, observed }))
    }

    /// The zone, to be changed. Nothing is answered meanwhile, so it is held for one service at a time.
    pub fn zone(&self) -> RwLockWriteGuard<'_, Zone> {
        self.0.zone.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Who is asked for other names from now on. If that is news, what others have said is forgotten.
    pub fn forward_to(&self, upstreams: &Upstreams) {
        self.0.observed.set_upstreams(self.0.forwarder.route(upstreams));
    }

    pub(crate) fn answer(
        &self,
        message: &[u8],
        (client, transport): (IpAddr, Transport),
        desk: &mut QueryBuffers,
    ) -> Resolution {
        let question = match DnsQuery::read(message, transport) {
            Ok(question) => question,
            Err(no_question) => return self.refuse(no_question, &mut desk.out),
        };
        let (aliases, name) = {
            let zone = self.0.zone.read().unwrap_or_else(PoisonError::into_inner);
            wire::spell(&question.query.name, &mut desk.name);
            let answer = zone.lookup(&desk.name, kind_of(&question));
            if let Some((code, short)) = self.short(&zone, &desk.name, &answer) {
                let written = question.write_short(message, short, &mut desk.out);
                return self.done(Source::Cluster, code, written);
            }
            match self.follow(&zone, &question, answer, &mut desk.name) {
                ZoneLookup::Reply(reply) => {
                    return self.reply(Source::Cluster, &question, &reply, &mut desk.out);
                }
                ZoneLookup::Elsewhere(aliases, name) => (aliases, name),
            }
        };
        let key =
            CacheKey { name, kind: question.query.query_type, signatures: question.signatures() };
        match self.0.forwarder.ask(client, key, &desk.name) {
            ForwardResult::Now(source, reply) => {
                self.reply(source, &question, &behind(aliases, reply), &mut desk.out)
            }
            ForwardResult::Later(pending) => Resolution::Later(Box::new(DeferredQuery {
                names: self.clone(),
                question,
                aliases,
                pending,
            })),
        }
    }

    fn short<'a>(
        &'a self,
        zone: &'a Zone,
        name: &str,
        answer: &'a Answer<'_>,
    ) -> Option<(ResponseCode, FastReply<'a>)> {
        let code = match answer {
            Answer::Addresses(all) => {
                return Some((ResponseCode::NoError, FastReply::Addresses(all)));
            }
            Answer::NoData => ResponseCode::NoError,
            Answer::NoSuchName => ResponseCode::NXDomain,
            Answer::Records(_) | Answer::Alias(_) | Answer::NotKnownYet | Answer::Elsewhere => {
                return None;
            }
        };
        let (apex, authority) = (zone.apex(name), self.0.authority_bytes.as_slice());
        Some((code, FastReply::Nothing { code, apex, authority }))
    }

    /// Makes records of the zone's answer, through its aliases. `spelled` is always the name that is asked for at last.
    fn follow<'a>(
        &self,
        zone: &'a Zone,
        question: &DnsQuery,
        mut answer: Answer<'a>,
        spelled: &mut String,
    ) -> ZoneLookup {
        let mut reply = Reply { is_authoritative: true, ..Reply::default() };
        let mut name = question.query.name.clone();
        while let Answer::Alias(target) = answer {
            let Some(next) = wire::name(target).filter(|_| reply.answers.len() < ALIASES_MAX)
            else {
                return ZoneLookup::Reply(Reply::of(ResponseCode::ServFail));
            };
            reply.answers.push(record(name, RData::CNAME(CNAME(next.clone()))));
            wire::spell(&next, spelled);
            (name, answer) = (next, zone.lookup(spelled, kind_of(question)));
        }
        match answer {
            Answer::Elsewhere => return ZoneLookup::Elsewhere(reply.answers, name),
            Answer::NotKnownYet | Answer::Alias(_) => reply = Reply::of(ResponseCode::ServFail),
            Answer::Addresses(all) => {
                let fitting = all.iter().take(records_max(question));
                reply.answers.extend(fitting.map(|it| record(name.clone(), RData::from(*it))));
            }
            Answer::Records(found) => {
                found.into_iter().for_each(|data| self.add(&name, data, &mut reply));
            }
            Answer::NoData | Answer::NoSuchName => {
                if answer == Answer::NoSuchName {
                    reply.code = ResponseCode::NXDomain;
                }
                let apex = wire::name(zone.apex(spelled));
                let authority = RData::SOA(self.0.authority.clone());
                reply.authorities.extend(apex.map(|apex| record(apex, authority)));
            }
        }
        ZoneLookup::Reply(reply)
    }

    fn add(&self, name: &Name, data: RecordData, reply: &mut Reply) {
        const PRIORITY: u16 = 0;
        const WEIGHT: u16 = 100;
        let data = match data {
            RecordData::Alias(target) => wire::name(&target).map(|it| RData::CNAME(CNAME(it))),
            RecordData::Pointer(target) => wire::name(&target).map(|it| RData::PTR(PTR(it))),
            RecordData::NameServer(target) => wire::name(&target).map(|it| RData::NS(NS(it))),
            RecordData::Text(text) => Some(RData::TXT(TXT::new(vec![text.to_owned()]))),
            RecordData::Authority => Some(RData::SOA(self.0.authority.clone())),
            RecordData::Server { port, target, addresses } => wire::name(&target).map(|target| {
                // The ports of one target come together.
                if reply.additionals.last().is_none_or(|last| last.name != target) {
                    let own = addresses.iter().map(|&it| record(target.clone(), it.into()));
                    reply.additionals.extend(own);
                }
                RData::SRV(SRV::new(PRIORITY, WEIGHT, port, target))
            }),
        };
        reply.answers.extend(data.map(|data| record(name.clone(), data)));
    }

    fn refuse(&self, no_question: InvalidQuery, out: &mut Vec<u8>) -> Resolution {
        match no_question {
            InvalidQuery::Ignored => Resolution::Ignored,
            InvalidQuery::Refused(asked, code) => {
                self.done(Source::Cluster, code, wire::write_refusal(&asked, code, out))
            }
            InvalidQuery::Declined(question, code) => {
                self.reply(Source::Cluster, &question, &Reply::of(code), out)
            }
        }
    }

    fn reply(
        &self,
        source: Source,
        question: &DnsQuery,
        reply: &Reply,
        out: &mut Vec<u8>,
    ) -> Resolution {
        if question.write_reply(reply, out).is_ok() {
            return self.done(source, reply.code, Ok(()));
        }
        // An upstream has said what can be read but not written.
        let code = ResponseCode::ServFail;
        self.done(source, code, question.write_reply(&Reply::of(code), out))
    }

    fn done(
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
        self.0.observed.counter(source, outcome).fetch_add(1, Ordering::Relaxed);
        if written.is_ok() { Resolution::Answered } else { Resolution::Ignored }
    }
}

impl DeferredQuery {
    /// The answer; it comes within seconds, whatever upstreams do.
    pub(crate) async fn answer(self) -> Option<Vec<u8>> {
        let reply = behind(self.aliases, self.pending.reply().await);
        let mut out = Vec::new();
        let step = self.names.reply(Source::Upstream, &self.question, &reply, &mut out);
        matches!(step, Resolution::Answered).then_some(out)
    }
}

/// What an upstream says, behind the aliases that have led to it.
fn behind(mut aliases: Vec<Record>, reply: Reply) -> Reply {
    if aliases.is_empty() {
        return reply;
    }
    aliases.extend(reply.answers);
    Reply { answers: aliases, is_authoritative: true, is_authentic: false, ..reply }
}

fn record(name: Name, data: RData) -> Record {
    Record::from_rdata(name, TTL_SECONDS, data)
}

/// More than fit into the answer, so that it says that it is cut.
fn records_max(question: &DnsQuery) -> usize {
    usize::from(question.room_bytes) / RECORD_BYTES_MIN + 1
}

fn kind_of(question: &DnsQuery) -> QueryType {
    match question.query.query_type {
        // Some of a name's records are an answer to the question for all (RFC 8482).
        RecordType::A | RecordType::ANY => QueryType::V4,
        RecordType::AAAA => QueryType::V6,
        RecordType::CNAME => QueryType::Alias,
        RecordType::PTR => QueryType::Pointer,
        RecordType::SRV => QueryType::Servers(records_max(question)),
        RecordType::TXT => QueryType::Text,
        RecordType::NS => QueryType::NameServer,
        RecordType::SOA => QueryType::Authority,
        _ => QueryType::Other,
    }
}

#[cfg(test)]
mod tests;
