//! Router unit tests. `vm::traffic` and the `subnets` end-to-end scenario test the router against Linux.

use std::net::SocketAddrV4;

use super::*;
use crate::PortConfig;
use crate::fabric::{Delivery, Fabric, LinkCondition};

const GATEWAY: &str = "10.77.0.1:53";
/// One machine on the LAN, one on its own subnet, and one behind NAT.
const MACHINES: [&str; 3] = ["10.77.0.10:7", "10.77.1.11:7", "10.77.2.12:7"];
const GATEWAY_PORT: usize = 3;

fn end(text: &str) -> SocketAddrV4 {
    text.parse().expect("an address and a port")
}

/// A switch whose router has learned all neighbours.
fn fabric() -> Fabric {
    let port = |text| PortConfig {
        mac: BROADCAST,
        address: *end(text).ip(),
        name: String::new(),
        switch_path: "".into(),
        guest_path: "".into(),
    };
    let config = SwitchConfig {
        gateway: *end(GATEWAY).ip(),
        ports: MACHINES.map(port).into(),
        routing: Routing { ipv6: true, translated: [2].into(), mtu: None },
        outside: Vec::new(),
        names: Vec::new(),
        outbound: None,
        seed: 1,
    };
    let mut fabric = Fabric::new(4, 1).with(Router::of(&config));
    for (port, text) in MACHINES.into_iter().chain([GATEWAY]).enumerate() {
        let own = *end(text).ip();
        let question = arp_frame(ArpOperation::Request, own, BROADCAST, router_address(own));
        let heard = send(&mut fabric, 0, port, question);
        assert_eq!(heard.iter().filter(|it| it.to.0 == port).count(), 1, "the router answers");
    }
    fabric
}

fn send(fabric: &mut Fabric, seconds: u64, port: usize, mut frame: Vec<u8>) -> Vec<Delivery> {
    let card = MacAddress::of_vm(u16::try_from(port).expect("few ports"));
    frame[6..12].copy_from_slice(&card.0);
    let mut out = Vec::new();
    fabric.receive(Duration::from_secs(seconds), PortId(port), &frame, &mut out);
    out
}

fn datagram(to: MacAddress, from: &str, destination: &str) -> Vec<u8> {
    let (from, destination) = (end(from), end(destination));
    let packet = [
        &[0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0][..],
        &from.ip().octets(),
        &destination.ip().octets(),
        &from.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &[0, 8, 0, 0],
    ];
    frame(to, EthernetProtocol::Ipv4, &packet.concat())
}

/// Routes a datagram and returns its egress port and apparent source.
fn routed(
    fabric: &mut Fabric,
    seconds: u64,
    port: usize,
    ends: [&str; 2],
) -> Option<(usize, String)> {
    let delivery = send(fabric, seconds, port, datagram(Router::MAC, ends[0], ends[1])).pop()?;
    let packet = Ipv4Packet::new_checked(&delivery.frame[14..]).expect("a packet");
    let udp = UdpPacket::new_checked(packet.payload()).expect("a datagram");
    assert!(packet.verify_checksum());
    assert!(udp.verify_checksum(&packet.src_addr().into(), &packet.dst_addr().into()));
    Some((delivery.to.0, format!("{}:{}", packet.src_addr(), udp.src_port())))
}

#[test]
fn only_dhcp_broadcasts_cross_subnets() {
    let mut fabric = fabric();
    let mut receivers = |to| -> Vec<usize> {
        let call = datagram(BROADCAST, MACHINES[1], to);
        send(&mut fabric, 0, 1, call).iter().map(|it| it.to.0).collect()
    };
    assert_eq!(receivers("255.255.255.255:7"), [0; 0]);
    assert_eq!(receivers("255.255.255.255:67"), [GATEWAY_PORT]);
}

#[test]
fn subnets_reach_each_other_unless_their_link_is_cut() {
    let mut fabric = fabric();
    let ends = [MACHINES[0], MACHINES[1]];
    assert_eq!(routed(&mut fabric, 0, 0, ends), Some((1, MACHINES[0].to_owned())));
    assert_eq!(routed(&mut fabric, 0, 0, [MACHINES[0], "10.244.1.2:7"]), None);
    fabric.set_condition(PortId(0), PortId(1), LinkCondition { cut: true, ..Default::default() });
    assert_eq!(routed(&mut fabric, 0, 0, ends), None);
}

#[test]
fn nat_admits_only_replies_before_the_timeout() {
    let mut fabric = fabric();
    assert_eq!(routed(&mut fabric, 0, 0, [MACHINES[0], MACHINES[2]]), None);
    let (_, seen) = routed(&mut fabric, 0, 2, [MACHINES[2], MACHINES[0]]).expect("it leaves");
    assert_eq!(seen, "192.0.2.2:20000");
    assert_eq!(routed(&mut fabric, 1, 1, [MACHINES[1], &seen]), None);
    let answer = [MACHINES[0], &seen];
    assert_eq!(routed(&mut fabric, 59, 0, answer), Some((2, MACHINES[0].to_owned())));
    assert_eq!(routed(&mut fabric, 60, 0, answer), None);
    let from_the_host = routed(&mut fabric, 60, GATEWAY_PORT, [GATEWAY, MACHINES[2]]);
    assert_eq!(from_the_host, Some((2, GATEWAY.to_owned())));
}

#[test]
fn untranslated_subnets_receive_their_ipv6_prefix() {
    let mut out = Vec::new();
    fabric().release(Duration::ZERO, &mut out);
    let told: Vec<_> = out.iter().map(|it| (it.to.0, it.frame.last_chunk().copied())).collect();
    assert_eq!(told, [0, 1].map(|it| (usize::from(it), Some(ipv6::prefix(it).octets()))));
}

#[test]
fn every_subnet_reaches_the_outside_through_the_gateway() {
    let mut fabric = fabric();
    for (port, machine) in MACHINES.into_iter().enumerate() {
        for remote in ["203.0.113.7:7", "10.77.255.1:7"] {
            assert_eq!(
                routed(&mut fabric, 0, port, [machine, remote]),
                Some((GATEWAY_PORT, machine.to_owned()))
            );
            assert_eq!(
                routed(&mut fabric, 0, GATEWAY_PORT, [remote, machine]),
                Some((port, remote.to_owned()))
            );
        }
    }
}
