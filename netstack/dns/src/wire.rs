//! DNS query parsing and response encoding (RFC 1035, 4.1; EDNS: RFC 6891).
//!
//! Most queries are for cluster addresses or for nonexistent names from the search list. A fast path answers them
//! without building records: it copies the question and uses compression pointers into it.

use std::net::IpAddr;

use hickory_resolver::proto::ProtoError;
use hickory_resolver::proto::op::{
    DEFAULT_MAX_PAYLOAD_LEN, Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode,
    Query, ResponseCode,
};
use hickory_resolver::proto::rr::{DNSClass, Name, Record, RecordType};
use hickory_resolver::proto::serialize::binary::{
    BinDecodable as _, BinDecoder, BinEncodable as _, BinEncoder,
};

/// The positive and negative TTL of cluster names. It is short because a query costs microseconds and new Services
/// should appear quickly.
pub(crate) const TTL_SECONDS: u32 = 5;
/// The maximum UDP payload sent or advertised, chosen to avoid fragmentation.
pub(crate) const DATAGRAM_BYTES: u16 = DEFAULT_MAX_PAYLOAD_LEN;

const HEADER_BYTES: usize = 12;
/// The size of an OPT record without options.
const EDNS_BYTES: u16 = 11;
/// The size of a record with a compressed name, excluding its data.
const RECORD_BYTES: usize = 12;
const POINTER: u16 = 0xc000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// A parsed DNS query.
pub(crate) struct DnsQuery {
    pub(crate) query: Query,
    metadata: Metadata,
    /// `None` if the query has no OPT record.
    edns: Option<QueryEdns>,
    /// The maximum response size.
    pub(crate) max_response_bytes: u16,
    /// The offset of the end of the question section.
    end: usize,
}

/// The flag of a query's OPT record that the response depends on.
#[derive(Clone, Copy)]
struct QueryEdns {
    dnssec_ok: bool,
}

/// The DNSSEC flags of a query (RFC 4035, 3.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DnssecFlags {
    /// DO: the client wants signatures.
    pub(crate) dnssec_ok: bool,
    /// CD: the client validates them itself.
    pub(crate) checking_disabled: bool,
}

/// The handling of a message that is not a supported query.
pub(crate) enum InvalidQuery {
    /// A message that gets no response: it has a truncated header, or is itself a response. Answering responses could
    /// loop between two servers.
    Ignored,
    /// A message that was not parsed, which is answered with an error code.
    Refused(Metadata, ResponseCode),
    /// A parsed but unsupported query, answered with an error code.
    Declined(Box<DnsQuery>, ResponseCode),
}

/// The code, flags and records of a response.
#[derive(Default)]
pub(crate) struct Reply {
    pub(crate) code: ResponseCode,
    pub(crate) is_authoritative: bool,
    /// The AD flag: an upstream validated the DNSSEC signatures.
    pub(crate) is_authentic: bool,
    pub(crate) answers: Vec<Record>,
    pub(crate) authorities: Vec<Record>,
    pub(crate) additionals: Vec<Record>,
}

/// A zone response that is encoded without building records.
#[derive(Clone, Copy)]
pub(crate) enum FastReply<'a> {
    /// Addresses of one IP family.
    Addresses(&'a [IpAddr]),
    /// A negative response with the zone apex and its SOA data (RFC 2308).
    Nothing { code: ResponseCode, apex: &'a str, authority: &'a [u8] },
}

impl DnsQuery {
    /// Parses a message with exactly one question. The error says how to respond to any other message.
    pub(crate) fn read(message: &[u8], transport: Transport) -> Result<Self, InvalidQuery> {
        let mut decoder = BinDecoder::new(message);
        let Header { metadata, counts } =
            Header::read(&mut decoder).map_err(|_| InvalidQuery::Ignored)?;
        if metadata.message_type != MessageType::Query {
            return Err(InvalidQuery::Ignored);
        }
        if metadata.op_code != OpCode::Query {
            return Err(InvalidQuery::Refused(metadata, ResponseCode::NotImp));
        }
        let (query, end, edns) = read_body(&mut decoder, counts)
            .ok_or(InvalidQuery::Refused(metadata, ResponseCode::FormErr))?;
        let max_response_bytes = match transport {
            Transport::Udp => edns.as_ref().map_or(0, Edns::max_payload).clamp(512, DATAGRAM_BYTES),
            Transport::Tcp => u16::MAX,
        };
        let is_transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        let declined = match &edns {
            Some(edns) if edns.version() > 0 => Some(ResponseCode::BADVERS),
            _ if is_transfer || query.query_class != DNSClass::IN => Some(ResponseCode::Refused),
            _ => None,
        };
        let edns = edns.map(|edns| QueryEdns { dnssec_ok: edns.flags().dnssec_ok });
        let question = Self { query, metadata, edns, max_response_bytes, end };
        match declined {
            Some(code) => Err(InvalidQuery::Declined(Box::new(question), code)),
            None => Ok(question),
        }
    }

    pub(crate) fn dnssec_flags(&self) -> DnssecFlags {
        DnssecFlags {
            dnssec_ok: self.edns.is_some_and(|edns| edns.dnssec_ok),
            checking_disabled: self.metadata.checking_disabled,
        }
    }

    /// Encodes a fast-path response. `message` must be the bytes this query was parsed from.
    pub(crate) fn write_fast(
        &self,
        message: &[u8],
        reply: FastReply<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), ProtoError> {
        self.write(out, |encoder, header| {
            header.metadata.authoritative = true;
            encoder.emit_vec(&message[HEADER_BYTES..self.end])?;
            match reply {
                FastReply::Addresses(addresses) => self.write_addresses(addresses, encoder, header),
                FastReply::Nothing { code, apex, authority } => {
                    header.metadata.response_code = code;
                    header.counts.authorities = 1;
                    // The apex is preceded by a length byte and followed by the root label, type and class.
                    write_record(self.end - 5 - apex.len() - 1, RecordType::SOA, authority, encoder)
                }
            }
        })
    }

    /// Rotates each set of address or MX records, because most clients use the first. CNAMEs and signatures keep their
    /// places.
    pub(crate) fn rotate(&self, answers: &mut [Record]) {
        let is_one_set = |one: &Record, other: &Record| {
            one.record_type() == other.record_type() && one.name == other.name
        };
        for set in answers.chunk_by_mut(is_one_set) {
            if matches!(set[0].record_type(), RecordType::A | RecordType::AAAA | RecordType::MX) {
                set.rotate_left(usize::from(self.metadata.id) % set.len());
            }
        }
    }

    /// Encodes a response, truncated to the size limit.
    pub(crate) fn write_reply(&self, reply: &Reply, out: &mut Vec<u8>) -> Result<(), ProtoError> {
        self.write(out, |encoder, Header { metadata, counts }| {
            metadata.response_code = reply.code;
            metadata.authoritative = reply.is_authoritative;
            let is_asked_for = self.metadata.authentic_data || self.dnssec_flags().dnssec_ok;
            metadata.authentic_data = reply.is_authentic && is_asked_for;
            self.query.emit(encoder)?;
            // Set the truncation flag only if a section that the client needs is cut short.
            for (records, count, is_needed) in [
                (&reply.answers, &mut counts.answers, true),
                (&reply.authorities, &mut counts.authorities, reply.answers.is_empty()),
                (&reply.additionals, &mut counts.additionals, false),
            ] {
                match encoder.emit_all(records.iter()) {
                    Ok(written) => *count = written as u16,
                    Err(ProtoError::NotAllRecordsWritten { count: written, .. }) => {
                        encoder.trim();
                        *count = written as u16;
                        metadata.truncation = is_needed;
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }

    /// Writes address records in rotated order, because most clients use the first.
    fn write_addresses(
        &self,
        addresses: &[IpAddr],
        encoder: &mut BinEncoder<'_>,
        header: &mut Header,
    ) -> Result<(), ProtoError> {
        let (before, after) =
            addresses.split_at(usize::from(self.metadata.id) % addresses.len().max(1));
        for address in after.iter().chain(before) {
            let (kind, data): (_, &[u8]) = match address {
                IpAddr::V4(address) => (RecordType::A, &address.octets()),
                IpAddr::V6(address) => (RecordType::AAAA, &address.octets()),
            };
            if encoder.offset() + RECORD_BYTES + data.len() > usize::from(self.records_end()) {
                header.metadata.truncation = true;
                break;
            }
            write_record(HEADER_BYTES, kind, data, encoder)?;
            header.counts.answers = header.counts.answers.saturating_add(1);
        }
        Ok(())
    }

    fn records_end(&self) -> u16 {
        self.max_response_bytes.saturating_sub(self.edns.map_or(0, |_| EDNS_BYTES))
    }

    /// Writes the header, then `body`, then an OPT record if the query used EDNS.
    fn write(
        &self,
        out: &mut Vec<u8>,
        body: impl FnOnce(&mut BinEncoder<'_>, &mut Header) -> Result<(), ProtoError>,
    ) -> Result<(), ProtoError> {
        out.clear();
        let mut encoder = BinEncoder::new(out);
        let header_slot = encoder.place::<Header>()?;
        let mut header = response(&self.metadata);
        header.counts.queries = 1;
        encoder.set_max_size(self.records_end());
        body(&mut encoder, &mut header)?;
        encoder.set_max_size(self.max_response_bytes);
        if let Some(QueryEdns { dnssec_ok }) = self.edns {
            let mut edns = edns(dnssec_ok);
            edns.set_rcode_high(header.metadata.response_code.high());
            edns.emit(&mut encoder)?;
            header.counts.additionals = header.counts.additionals.saturating_add(1);
        }
        header_slot.replace(&mut encoder, header)
    }
}

impl Reply {
    /// A response with a code and no records.
    pub(crate) fn from_code(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }
}

/// Encodes an error response without a question section.
pub(crate) fn write_error(
    request: &Metadata,
    code: ResponseCode,
    out: &mut Vec<u8>,
) -> Result<(), ProtoError> {
    let mut header = response(request);
    header.metadata.response_code = code;
    out.clear();
    header.emit(&mut BinEncoder::new(out))
}

/// This server's OPT record.
pub(crate) fn edns(wants_signatures: bool) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(DATAGRAM_BYTES).set_dnssec_ok(wants_signatures);
    edns
}

/// Normalizes a name for zone lookup: lower case, with dots. Characters that no zone label contains become `?`.
pub(crate) fn normalize(name: &Name, text: &mut String) {
    text.clear();
    for label in name {
        if !text.is_empty() {
            text.push('.');
        }
        text.extend(label.iter().map(|byte| match byte.to_ascii_lowercase() {
            byte @ (b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_') => char::from(byte),
            _ => '?',
        }));
    }
}

/// Parses a normalized name. Returns `None` if it is too long.
pub(crate) fn name(text: &str) -> Option<Name> {
    Name::from_labels(text.split_terminator('.').map(str::as_bytes)).ok()
}

/// Parses the single question, its end offset and the client's EDNS record.
fn read_body(
    decoder: &mut BinDecoder<'_>,
    counts: HeaderCounts,
) -> Option<(Query, usize, Option<Edns>)> {
    // The additional section may hold a signature besides the OPT record.
    if (counts.queries, counts.answers, counts.authorities) != (1, 0, 0) || counts.additionals > 2 {
        return None;
    }
    let query = Query::read(decoder).ok()?;
    let end = decoder.index();
    // Reject a name with a pointer into the header, which could not be copied to the response.
    let name_bytes = query.name.iter().map(|label| label.len() + 1).sum::<usize>() + 1;
    if end != HEADER_BYTES + name_bytes + 4 {
        return None;
    }
    let additional_count = usize::from(counts.additionals);
    let (_, edns, _) =
        Message::read_records(decoder, additional_count, true, OpCode::Query).ok()?;
    Some((query, end, edns))
}

fn response(request: &Metadata) -> Header {
    let mut metadata = Metadata::response_from_request(request);
    metadata.recursion_available = true;
    Header { metadata, counts: HeaderCounts::default() }
}

/// Writes a record whose name is a pointer to offset `name_at`.
fn write_record(
    name_at: usize,
    kind: RecordType,
    data: &[u8],
    encoder: &mut BinEncoder<'_>,
) -> Result<(), ProtoError> {
    encoder.emit_u16(POINTER | name_at as u16)?;
    kind.emit(encoder)?;
    DNSClass::IN.emit(encoder)?;
    encoder.emit_u32(TTL_SECONDS)?;
    encoder.emit_u16(data.len() as u16)?;
    encoder.emit_vec(data)
}
