//! Cleanup of stale UDP conntrack entries after Service endpoints change, as in kube-proxy.
//!
//! A client that keeps its source port would otherwise be sent to the removed endpoint indefinitely. Once the entry is deleted, the next
//! datagram selects a current endpoint. TCP entries are kept: both peers hold connection state, and the `podium` nftables table resets
//! connections to deleted pods.
//!
//! Constants are from the kernel's `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::IpAddr;

use crate::ip_family::Family;
use crate::nft::message::{self, attribute};
use crate::nft::socket::{NftError, NftSocket};
use crate::services::{Endpoint, Protocol, ServiceAddress, ServiceRow, ServiceTable};

/// `NFNL_SUBSYS_CTNETLINK`, and `IPCTNL_MSG_CT_GET` and `_DELETE` in it.
const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;
/// `ctattr_type`: the two tuples of a flow, and the ID that distinguishes it from a later flow with the same tuples.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;

/// Returns whether the change removes an endpoint from a UDP Service or creates its entry. Flows to a node port that predate the entry
/// would keep terminating at the node.
pub(crate) fn may_be_stale(
    service: &ServiceAddress,
    before: Option<&ServiceRow>,
    after: Option<&ServiceRow>,
) -> bool {
    let stays = |endpoint| after.is_some_and(|row| row.leads_to(endpoint));
    service.protocol == Protocol::Udp && before.is_none_or(|row| !row.all_endpoints().all(stays))
}

/// A conntrack entry.
#[derive(Debug, PartialEq, Eq)]
struct Flow<'a> {
    /// The original destination.
    to: ServiceAddress,
    /// The source of replies.
    from: Endpoint,
    /// The encoded original tuple, which identifies the entry for deletion.
    original: &'a [u8],
    id: &'a [u8],
}

impl<'a> Flow<'a> {
    fn parse(family: Family, message: &'a [u8]) -> Option<Self> {
        let original = attribute(message, ORIGINAL)?;
        let (protocol, _, (address, port)) = parse_tuple(family, original)?;
        let (_, (from, from_port), _) = parse_tuple(family, attribute(message, REPLY)?)?;
        Some(Self {
            to: ServiceAddress { address, protocol, port },
            from: Endpoint { address: from, port: from_port },
            original,
            id: attribute(message, ID)?,
        })
    }

    /// Assumes that only Services use DNAT. Deleting an entry needlessly is harmless, because the next packet recreates it.
    fn is_stale(&self, services: &ServiceTable) -> bool {
        let is_rewritten = (self.to.address, self.to.port) != (self.from.address, self.from.port);
        self.to.protocol == Protocol::Udp
            && services.get(&self.to).map_or(is_rewritten, |row| !row.leads_to(&self.from))
    }
}

type FlowEndpoint = (IpAddr, u16);

/// The protocol, source and destination of one direction.
fn parse_tuple(family: Family, tuple: &[u8]) -> Option<(Protocol, FlowEndpoint, FlowEndpoint)> {
    let (addresses, ports) = (attribute(tuple, 1)?, attribute(tuple, 2)?);
    // `ctattr_ip`.
    let source = if family == Family::V4 { 1 } else { 3 };
    let address = |kind| family.address(attribute(addresses, kind)?);
    let port = |kind| attribute(ports, kind)?.first_chunk().copied().map(u16::from_be_bytes);
    let protocol = Protocol::from_number(*attribute(ports, 1)?.first()?)?;
    Some((protocol, (address(source)?, port(2)?), (address(source + 1)?, port(3)?)))
}

/// Deletes the UDP conntrack entries whose endpoint no longer belongs to their Service.
pub(crate) fn delete_stale(
    socket: &NftSocket,
    family: Family,
    services: &ServiceTable,
) -> Result<(), NftError> {
    let flows = socket.dump(&message::request(family.number(), GET, message::DUMP, |_| {}))?;
    let flows = flows.iter().filter_map(|message| Flow::parse(family, message));
    for flow in flows.filter(|flow| flow.is_stale(services)) {
        let forget = message::request(family.number(), DELETE, message::ACK, |it| {
            it.nested(ORIGINAL, flow.original).bytes(ID, flow.id);
        });
        match socket.execute(&forget) {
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

    /// Encodes a conntrack entry as the kernel does, without the netlink headers.
    fn encode_entry(protocol: Protocol, to: FlowEndpoint, answers: FlowEndpoint) -> Vec<u8> {
        let bytes = message::request(Family::V4.number(), GET, 0, |it| {
            for (kind, source, destination) in [(ORIGINAL, CLIENT, to), (REPLY, answers, CLIENT)] {
                it.nest(kind, |it| {
                    it.nest(1, |it| {
                        it.bytes(1, &octets(source.0)).bytes(2, &octets(destination.0));
                    });
                    it.nest(2, |it| {
                        it.bytes(1, &[protocol.number()]);
                        it.bytes(2, &source.1.to_be_bytes()).bytes(3, &destination.1.to_be_bytes());
                    });
                });
            }
            it.number(ID, 7);
        });
        bytes[20..].to_vec()
    }

    #[test]
    fn only_udp_flows_to_removed_endpoints_are_stale() {
        let (udp, tcp) = (Protocol::Udp, Protocol::Tcp);
        let services = ServiceTable::from([(service(udp), endpoints(&[3]))]);
        let elsewhere = (IpAddr::from([10, 96, 0, 51]), 53);
        for (protocol, to, answers, stale) in [
            (udp, SERVICE, pod(3), false),
            (udp, SERVICE, pod(4), true),
            (tcp, SERVICE, pod(4), false),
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

    proptest::proptest! {
        #[test]
        fn parser_never_panics(bytes in proptest::collection::vec(0u8.., 0..200)) {
            let _ = (Flow::parse(Family::V4, &bytes), Flow::parse(Family::V6, &bytes));
        }
    }
}
