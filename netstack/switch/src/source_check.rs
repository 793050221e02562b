//! Source address validation at the switch's ports (BCP 38), as cloud networks do by default.
//!
//! A machine may use any address of the cluster's subnets, because load balancer addresses move between machines.

use std::net::{Ipv4Addr, Ipv6Addr};

use smoltcp::wire::{EthernetFrame, EthernetProtocol, Ipv4Packet};

use crate::router::IPV6_NETWORK;

const IPV6_SOURCE_OFFSET: usize = 8;

/// Returns whether a frame is an IP packet whose source is outside the subnets of the network with this gateway.
pub(crate) fn is_foreign(frame: &[u8], gateway: Ipv4Addr) -> bool {
    let Ok(frame) = EthernetFrame::new_checked(frame) else { return false };
    match frame.ethertype() {
        EthernetProtocol::Ipv4 => Ipv4Packet::new_checked(frame.payload())
            .is_ok_and(|packet| !is_local_ipv4(packet.src_addr(), gateway)),
        EthernetProtocol::Ipv6 => {
            let source =
                frame.payload().get(IPV6_SOURCE_OFFSET..).and_then(<[u8]>::first_chunk::<16>);
            source.is_some_and(|source| !is_local_ipv6((*source).into()))
        }
        _ => false,
    }
}

fn is_local_ipv4(source: Ipv4Addr, gateway: Ipv4Addr) -> bool {
    source.is_unspecified() || source.octets()[..2] == gateway.octets()[..2]
}

fn is_local_ipv6(source: Ipv6Addr) -> bool {
    source.is_unspecified()
        || source.is_unicast_link_local()
        || source.segments()[0] == IPV6_NETWORK
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    fn frame_from(source: IpAddr) -> Vec<u8> {
        let packet = match source {
            IpAddr::V4(source) => {
                [&[0x08, 0, 0x45, 0, 0, 20][..], &[0; 8], &source.octets(), &[0; 4]].concat()
            }
            IpAddr::V6(source) => {
                [&[0x86, 0xdd, 0x60][..], &[0; 7], &source.octets(), &[0; 16]].concat()
            }
        };
        [&[2; 12][..], &packet].concat()
    }

    #[test]
    fn only_sources_outside_the_subnets_are_foreign() {
        let check = |source: &str| {
            is_foreign(&frame_from(source.parse().expect(source)), Ipv4Addr::new(10, 77, 0, 1))
        };
        assert_eq!(["10.244.0.2", "fd00:10:244::af4:2"].map(check), [true; 2]);
        assert_eq!(
            ["10.77.1.200", "0.0.0.0", "fd77:0:0:1::2", "fe80::2", "::"].map(check),
            [false; 5]
        );
    }
}
