//! Flows of datagrams that the kernel remembers (conntrack), and that a service sent to what is no longer its endpoint.
//!
//! A client that keeps its port would be sent there for as long as it sends. What is forgotten begins anew with the next datagram, at
//! an endpoint of now. Connections of TCP stay: they have two ends that know of them, and the table `podium` resets those of pods
//! that are gone.
//!
//! The names and numbers are those of the kernel's `include/uapi/linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::net::IpAddr;

use crate::ip_family::Family;
use crate::nft::message::{self, attribute};
use crate::nft::socket::{NftError, NftSocket};
use crate::services::{Endpoint, Protocol, ServiceAddress, ServiceRow, ServiceTable};

/// `NFNL_SUBSYS_CTNETLINK`, and `IPCTNL_MSG_CT_GET` and `_DELETE` in it.
const GET: u16 = (1 << 8) | 1;
const DELETE: u16 = (1 << 8) | 2;
/// `ctattr_type`: both directions of a flow, and the number that tells it from a later one that looks the same.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const ID: u16 = 12;

/// Whether this change takes an endpoint from a service of datagrams, or gives it its first: what was sent to a port of the node before
/// that would go on ending at the node.
pub(crate) fn may_be_stale(
    service: &ServiceAddress,
    before: Option<&ServiceRow>,
    after: Option<&ServiceRow>,
) -> bool {
    let stays = |endpoint| after.is_some_and(|row| row.leads_to(endpoint));
    service.protocol == Protocol::Udp && before.is_none_or(|row| !row.all_endpoints().all(stays))
}

/// One flow as the kernel tells it.
#[derive(Debug, PartialEq, Eq)]
struct Flow<'a> {
    /// Where the client sends.
    to: ServiceAddress,
    /// Who answers.
    from: Endpoint,
    /// By what the kernel finds it.
    original: &'a [u8],
    id: &'a [u8],
}

impl<'a> Flow<'a> {
    fn parse(family: Family, message: &'a [u8]) -> Option<Self> {
        let original = attribute(message, ORIGINAL)?;
        let (protocol, _, (address, port)) = ends(family, original)?;
        let (_, (from, from_port), _) = ends(family, attribute(message, REPLY)?)?;
        Some(Self {
            to: ServiceAddress { address, protocol, port },
            from: Endpoint { address: from, port: from_port },
            original,
            id: attribute(message, ID)?,
        })
    }

    /// Only services rewrite destinations. One that is forgotten without need costs nothing: it is made again as it was.
    fn is_stale(&self, services: &ServiceTable) -> bool {
        let is_rewritten = (self.to.address, self.to.port) != (self.from.address, self.from.port);
        self.to.protocol == Protocol::Udp
            && services.get(&self.to).map_or(is_rewritten, |row| !row.leads_to(&self.from))
    }
}

type FlowEndpoint = (IpAddr, u16);

/// The protocol, source and destination of one direction.
fn ends(family: Family, tuple: &[u8]) -> Option<(Protocol, FlowEndpoint, FlowEndpoint)> {
    let (addresses, ports) = (attribute(tuple, 1)?, attribute(tuple, 2)?);
    // `ctattr_ip`.
    let source = if family == Family::V4 { 1 } else { 3 };
    let address = |kind| family.address(attribute(addresses, kind)?);
    let port = |kind| attribute(ports, kind)?.first_chunk().copied().map(u16::from_be_bytes);
    let protocol = Protocol::from_number(*attribute(ports, 1)?.first()?)?;
    Some((protocol, (address(source)?, port(2)?), (address(source + 1)?, port(3)?)))
}

/// Has the kernel forget the flows of datagrams whose service no longer has their endpoint.
pub(crate) fn forget_stale(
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
        match socket.ask(&forget) {
            // It has ended by itself.
            Err(NftError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
            asked => asked?,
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

    /// As the kernel writes it, after the headers.
    fn told(protocol: Protocol, to: FlowEndpoint, answers: FlowEndpoint) -> Vec<u8> {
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
    fn only_datagrams_to_what_is_no_endpoint_any_more_are_moved() {
        let (udp, tcp) = (Protocol::Udp, Protocol::Tcp);
        let services = ServiceTable::from([(service(udp), endpoints(&[3]))]);
        let elsewhere = (IpAddr::from([10, 96, 0, 51]), 53);
        for (protocol, to, answers, stale) in [
            (udp, SERVICE, pod(3), false),
            (udp, SERVICE, pod(4), true),
            (tcp, SERVICE, pod(4), false),
            // Its service is gone.
            (udp, elsewhere, pod(3), true),
            // No service is between these.
            (udp, pod(4), pod(4), false),
        ] {
            let message = told(protocol, to, answers);
            let flow = Flow::parse(Family::V4, &message).expect("a flow");
            assert_eq!(flow.is_stale(&services), stale, "{flow:?}");
        }
    }

    #[test]
    fn flows_are_looked_at_only_when_a_service_of_datagrams_begins_or_loses_an_endpoint() {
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
        fn no_bytes_make_it_panic(bytes in proptest::collection::vec(0u8.., 0..200)) {
            let _ = (Flow::parse(Family::V4, &bytes), Flow::parse(Family::V6, &bytes));
        }
    }
}
