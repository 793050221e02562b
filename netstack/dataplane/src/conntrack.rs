//! Cleanup of stale conntrack entries.
//!
//! | When | Deleted entries | Why |
//! |---|---|---|
//! | A UDP endpoint leaves its Service | Those that lead to it, as in kube-proxy | A client that keeps its port would never move. |
//! | A UDP or SCTP Service appears | Those of its address that were not translated | Retries from a fixed port would renew them. |
//! | Another endpoint leaves | Those that it never answered | The same, while established connections drain. |
//! | A local pod is detached | All of its address | The address's next pod would inherit them. |
//! | Another node's pod ends | Those of its address that are not TCP | The same. TCP's sequence numbers end with the pod. |
//! | A machine gives up an address | The same | They are not masqueraded, so the address's next owner could not answer. |
//!
//! The first two are part of a Service update, which must be complete before the endpoint terminates. They read only
//! the entries of their protocol. [`FlowCleaner`] does the others in the background, because each needs a scan of the
//! whole table.
//!
//! Constants are from the kernel's `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

mod cleaner;

pub use cleaner::FlowCleaner;

use std::io;
use std::net::IpAddr;

use crate::ip_family::Family;
use crate::nft::message::{self, attribute};
use crate::nft::socket::{NftError, NftSocket};
use crate::services::{Endpoint, Protocol, ServiceAddress, ServiceRow, ServiceTable};

/// The netlink message types `IPCTNL_MSG_CT_GET` and `IPCTNL_MSG_CT_DELETE` of the subsystem `NFNL_SUBSYS_CTNETLINK`.
const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;
/// `ctattr_type`: the two tuples of a flow, and the ID that distinguishes it from a later flow with the same tuples.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;
/// `ctattr_type`: the status bits, and the bits by which a dump is filtered.
const STATUS: u16 = 3;
const STATUS_MASK: u16 = 26;
/// `ctattr_type`: the fields of the request's tuples by which a dump is filtered.
const FILTER: u16 = 25;
/// `ctattr_filter`: those of the original tuple, in host byte order.
const FILTER_ORIGINAL: u16 = 1;
/// `CTA_FILTER_F_CTA_PROTO_NUM` of the kernel's `net/netfilter/nf_internals.h`.
const FILTER_BY_PROTOCOL: u32 = 1 << 3;
/// The status bit `IPS_SEEN_REPLY`.
const SEEN_REPLY: u32 = 1 << 1;

/// A Service frontend, and the endpoint that a connection to it was sent to.
pub(crate) type Translation = (ServiceAddress, Endpoint);

/// Returns whether a change may leave stale conntrack entries: it removes an endpoint from a UDP Service, or adds a UDP
/// or SCTP Service. Flows to a node port that predate the Service would keep terminating at the node.
pub(crate) fn may_be_stale(
    service: &ServiceAddress,
    before: Option<&ServiceRow>,
    after: Option<&ServiceRow>,
) -> bool {
    let stays = |endpoint| after.is_some_and(|row| row.leads_to(endpoint));
    match service.protocol {
        Protocol::Udp => before.is_none_or(|row| !row.all_endpoints().all(stays)),
        Protocol::Sctp => before.is_none(),
        Protocol::Tcp => false,
    }
}

/// A conntrack entry.
#[derive(Debug, PartialEq, Eq)]
struct Flow<'a> {
    /// The source before SNAT.
    client: IpAddr,
    /// The destination after DNAT.
    server: IpAddr,
    /// The destination before and after DNAT. `None` for a protocol without ports.
    translation: Option<Translation>,
    is_answered: bool,
    /// The encoded original tuple, which identifies the entry for deletion.
    original: &'a [u8],
    id: &'a [u8],
}

impl<'a> Flow<'a> {
    /// Parses a conntrack entry. The original tuple's destination is the Service, and the reply tuple's source is the
    /// endpoint that it was translated to.
    fn parse(family: Family, message: &'a [u8]) -> Option<Self> {
        let original = attribute(message, ORIGINAL)?;
        let request = Tuple::parse(family, original)?;
        let reply = Tuple::parse(family, attribute(message, REPLY)?)?;
        let translation = request.ports.zip(reply.ports).map(|(sent, answered)| {
            let service = ServiceAddress {
                address: request.destination,
                protocol: sent.protocol,
                port: sent.destination,
            };
            (service, Endpoint { address: reply.source, port: answered.source })
        });
        let status = u32::from_be_bytes(*attribute(message, STATUS)?.first_chunk()?);
        Some(Self {
            client: request.source,
            server: reply.source,
            translation,
            is_answered: status & SEEN_REPLY != 0,
            original,
            id: attribute(message, ID)?,
        })
    }

    fn is(&self, protocol: Protocol) -> bool {
        self.translation.is_some_and(|(service, _)| service.protocol == protocol)
    }

    fn is_rewritten(&self) -> bool {
        self.translation.is_some_and(|(service, endpoint)| {
            (service.address, service.port) != (endpoint.address, endpoint.port)
        })
    }

    /// Returns whether a new flow would be translated differently, assuming that only Services use DNAT.
    fn is_stale(&self, services: &ServiceTable) -> bool {
        self.translation.is_some_and(|(service, endpoint)| {
            if let Some(row) = services.get(&service) {
                return !row.leads_to(&endpoint);
            }
            match services.get(&ServiceAddress::any_port(service.address)) {
                Some(row) => {
                    endpoint.port != service.port
                        || !row.leads_to(&Endpoint { port: 0, ..endpoint })
                }
                None => self.is_rewritten(),
            }
        })
    }

    /// Returns whether the entry must go at once if it is stale. Translated SCTP associations drain like TCP
    /// connections.
    fn is_disposable(&self) -> bool {
        self.is(Protocol::Udp) || (self.is(Protocol::Sctp) && !self.is_rewritten())
    }
}

/// One direction of a flow.
struct Tuple {
    source: IpAddr,
    destination: IpAddr,
    /// `None` for a protocol without ports.
    ports: Option<TuplePorts>,
}

struct TuplePorts {
    protocol: Protocol,
    source: u16,
    destination: u16,
}

impl Tuple {
    fn parse(family: Family, tuple: &[u8]) -> Option<Self> {
        // `ctattr_tuple`.
        let addresses = attribute(tuple, 1)?;
        let transport = attribute(tuple, 2)?;
        // `ctattr_ip`.
        let (source_kind, destination_kind) = if family == Family::V4 { (1, 2) } else { (3, 4) };
        let address = |kind| family.address(attribute(addresses, kind)?);
        // `ctattr_l4proto`.
        let port =
            |kind| attribute(transport, kind)?.first_chunk().copied().map(u16::from_be_bytes);
        let protocol = Protocol::from_number(*attribute(transport, 1)?.first()?);
        let ports = protocol.and_then(|protocol| {
            Some(TuplePorts { protocol, source: port(2)?, destination: port(3)? })
        });
        Some(Self { source: address(source_kind)?, destination: address(destination_kind)?, ports })
    }
}

/// The entries that the kernel returns for a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scan {
    All,
    /// Those without a reply, which are few. A kernel without this filter returns all.
    Unanswered,
    /// Those of one protocol. A kernel without this filter returns all.
    Protocol(Protocol),
}

impl Scan {
    /// Returns one scan that has the entries of both, since each scan walks the kernel's whole hash table.
    pub(crate) fn union(self, other: Self) -> Self {
        if self == other { self } else { Self::All }
    }

    fn build_request(self, family: Family) -> Vec<u8> {
        message::request(family.number(), GET, message::DUMP, |request| match self {
            Self::All => {}
            Self::Unanswered => {
                request.number(STATUS, 0).number(STATUS_MASK, SEEN_REPLY);
            }
            Self::Protocol(protocol) => {
                request.nest(ORIGINAL, |tuple| {
                    // `CTA_TUPLE_PROTO` and `CTA_PROTO_NUM`.
                    tuple.nest(2, |transport| {
                        transport.bytes(1, &[protocol.number()]);
                    });
                });
                request.nest(FILTER, |filter| {
                    filter.bytes(FILTER_ORIGINAL, &FILTER_BY_PROTOCOL.to_ne_bytes());
                });
            }
        })
    }
}

/// Deletes the conntrack entries of UDP and untranslated SCTP flows whose endpoint does not belong to their Service. A
/// needless deletion is harmless, because the next packet recreates the entry. Stale entries of other flows are kept;
/// for those that never got a reply, it returns the Service and endpoint, to be cleaned later.
pub(crate) fn delete_stale(
    socket: &NftSocket,
    family: Family,
    scan: Scan,
    services: &ServiceTable,
) -> Result<Vec<Translation>, NftError> {
    let mut unanswered = Vec::new();
    delete_matching(socket, family, scan, |flow| {
        if flow.is_disposable() {
            return flow.is_stale(services);
        }
        if !flow.is_answered && flow.is_stale(services) {
            unanswered.extend(flow.translation);
        }
        false
    })?;
    Ok(unanswered)
}

/// Deletes the entries of the IPv4 connections whose destinations before and after DNAT match.
pub(crate) fn delete_translations(
    socket: &NftSocket,
    matches: impl Fn(Translation) -> bool,
) -> Result<(), NftError> {
    delete_matching(socket, Family::V4, Scan::All, |flow| flow.translation.is_some_and(&matches))
}

fn delete_matching(
    socket: &NftSocket,
    family: Family,
    scan: Scan,
    mut matches: impl FnMut(&Flow<'_>) -> bool,
) -> Result<(), NftError> {
    let request = scan.build_request(family);
    let mut deletions = Vec::new();
    socket.dump_each(&request, |entry| {
        let Some(flow) = Flow::parse(family, entry).filter(&mut matches) else { return };
        deletions.push(message::request(family.number(), DELETE, message::ACK, |entry| {
            entry.nested(ORIGINAL, flow.original).bytes(ID, flow.id);
        }));
    })?;
    for deletion in deletions {
        match socket.execute(&deletion) {
            // The entry has already expired.
            Err(NftError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::ip_family::octets;

    type FlowEndpoint = (IpAddr, u16);

    const CLIENT: FlowEndpoint = (IpAddr::V4(Ipv4Addr::new(10, 244, 0, 2)), 40_000);
    const SERVICE: FlowEndpoint = (IpAddr::V4(Ipv4Addr::new(10, 96, 0, 50)), 53);

    fn service(protocol: Protocol) -> ServiceAddress {
        ServiceAddress { address: SERVICE.0, protocol, port: SERVICE.1 }
    }

    fn pod(last: u8) -> FlowEndpoint {
        (IpAddr::from([10, 244, 0, last]), 5353)
    }

    fn endpoints(all: &[u8]) -> ServiceRow {
        let endpoint = |last: &u8| Endpoint { address: pod(*last).0, port: pod(*last).1 };
        all.iter().map(endpoint).collect()
    }

    fn encode_tuples(
        entry: &mut message::Attributes,
        protocol: Protocol,
        to: FlowEndpoint,
        answers: FlowEndpoint,
    ) {
        for (kind, source, destination) in [(ORIGINAL, CLIENT, to), (REPLY, answers, CLIENT)] {
            entry.nest(kind, |tuple| {
                tuple.nest(1, |addresses| {
                    addresses.bytes(1, &octets(source.0)).bytes(2, &octets(destination.0));
                });
                tuple.nest(2, |ports| {
                    ports.bytes(1, &[protocol.number()]);
                    ports.bytes(2, &source.1.to_be_bytes()).bytes(3, &destination.1.to_be_bytes());
                });
            });
        }
    }

    /// Encodes a conntrack entry as the kernel does, without the netlink headers.
    fn encode_entry(protocol: Protocol, to: FlowEndpoint, answers: FlowEndpoint) -> Vec<u8> {
        let bytes = message::request(Family::V4.number(), GET, 0, |entry| {
            encode_tuples(entry, protocol, to, answers);
            entry.number(STATUS, SEEN_REPLY).number(ID, 7);
        });
        bytes[20..].to_vec()
    }

    #[test]
    fn only_flows_to_removed_endpoints_are_stale() {
        let (udp, tcp) = (Protocol::Udp, Protocol::Tcp);
        let services = ServiceTable::from([(service(udp), endpoints(&[3]))]);
        let elsewhere = (IpAddr::from([10, 96, 0, 51]), 53);
        for (protocol, to, answers, stale) in [
            (udp, SERVICE, pod(3), false),
            (udp, SERVICE, pod(4), true),
            (tcp, pod(4), pod(4), false),
            // The Service was deleted.
            (udp, elsewhere, pod(3), true),
            // A direct flow that uses no Service.
            (udp, pod(4), pod(4), false),
        ] {
            let message = encode_entry(protocol, to, answers);
            let flow = Flow::parse(Family::V4, &message).expect("a flow");
            assert_eq!(flow.is_stale(&services), stale, "{flow:?}");
        }
    }

    #[test]
    fn sctp_entry_that_predates_its_service_is_deleted() {
        let sctp = Protocol::Sctp;
        let services = ServiceTable::from([(service(sctp), endpoints(&[3]))]);
        assert!(may_be_stale(&service(sctp), None, Some(&endpoints(&[3]))));
        for (answers, is_deleted) in [(SERVICE, true), (pod(3), false), (pod(4), false)] {
            let message = encode_entry(sctp, SERVICE, answers);
            let flow = Flow::parse(Family::V4, &message).expect("a flow");
            assert_eq!(flow.is_disposable() && flow.is_stale(&services), is_deleted, "{flow:?}");
        }
    }

    #[test]
    fn cleanup_runs_only_for_new_udp_services_or_removed_endpoints() {
        let (udp, tcp) = (Protocol::Udp, Protocol::Tcp);
        for (protocol, after, expected) in [
            (udp, vec![2, 3, 4], false),
            (udp, vec![3], true),
            (udp, vec![], true),
            (tcp, vec![3], false),
        ] {
            let stale = may_be_stale(
                &service(protocol),
                Some(&endpoints(&[2, 3])),
                Some(&endpoints(&after)),
            );
            assert_eq!(stale, expected, "{protocol:?} {after:?}");
        }
        assert!(may_be_stale(&service(udp), None, Some(&endpoints(&[2]))));
        assert!(may_be_stale(&service(udp), Some(&endpoints(&[2])), None));
    }

    /// Creates a conntrack entry from the client to the Service, with `IPCTNL_MSG_CT_NEW`.
    fn create_entry(socket: &NftSocket, protocol: Protocol) {
        const NEW: u16 = 1 << 8;
        const TIMEOUT: u16 = 7;
        let flags = message::CREATE | message::ACK;
        let request = message::request(Family::V4.number(), NEW, flags, |entry| {
            encode_tuples(entry, protocol, SERVICE, SERVICE);
            entry.number(TIMEOUT, 60);
        });
        socket.execute(&request).expect("a new entry");
    }

    #[test]
    fn kernel_returns_only_the_entries_of_the_scanned_protocol() {
        let in_own_namespace = std::thread::spawn(|| {
            #[allow(deprecated)]
            rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNET).expect("a namespace");
            let socket = NftSocket::open().expect("a socket");
            create_entry(&socket, Protocol::Tcp);
            create_entry(&socket, Protocol::Udp);
            let udp = Scan::Protocol(Protocol::Udp);
            let sctp = Scan::Protocol(Protocol::Sctp);
            [udp.union(udp), udp.union(sctp)].map(|scan| {
                let mut are_udp = Vec::new();
                let record = |flow: &Flow<'_>| {
                    are_udp.push(flow.is(Protocol::Udp));
                    false
                };
                delete_matching(&socket, Family::V4, scan, record).expect("a scan");
                are_udp.sort_unstable();
                are_udp
            })
        });
        assert_eq!(in_own_namespace.join().expect("two scans"), [vec![true], vec![false, true]]);
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(bytes in proptest::collection::vec(0u8.., 0..200)) {
            let _ = (Flow::parse(Family::V4, &bytes), Flow::parse(Family::V6, &bytes));
        }
    }
}
