//! The ways to a service, in both families: where each leads, and who the pod thinks has come.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use podium_dataplane::{Dataplane, DataplaneConfig, Family, Protocol, ServiceAddress, ServiceRow};
use podium_link::Cidr;
use podium_link::netlink::Netlink;
use rustix::net::{AddressFamily, SocketType, ipproto};

use crate::namespace::{LIMIT, Namespace, write_setting};
use crate::topology::{
    AMONG_PODS, BALANCER, CLUSTER_IP, FAMILIES, FAR_POD, NODE, OUTSIDE, PORT, Topology, at, config,
    gets_no_answer, pod, range, row, tcp,
};

/// Who answers, and whom it sees.
fn ask(client: &Namespace, to: ServiceAddress) -> (String, IpAddr) {
    client.ask(to.address, to.port).unwrap_or_else(|error| panic!("{to:?}: {error}"))
}

/// A node port, and a balancer's or external address.
fn published(family: Family) -> [ServiceAddress; 2] {
    [tcp(family, NODE, 30_080), tcp(family, BALANCER, 80)]
}

#[test]
fn a_cluster_address_keeps_the_clients_unless_that_is_the_endpoint() {
    let mut site = Topology::new(2);
    for family in FAMILIES {
        let (service, sees) = (tcp(family, CLUSTER_IP, 80), |name: &str, client| {
            (name.to_owned(), at(family, client))
        });
        for (endpoint, name) in [(FAR_POD, "far"), (pod(1), "1")] {
            site.serve(service, row(family, &[endpoint]));
            assert_eq!(ask(&site.pods[0], service), sees(name, pod(0)));
            assert_eq!(ask(&site.near, service), sees(name, AMONG_PODS));
        }
        assert_eq!(ask(&site.pods[1], service), sees("1", AMONG_PODS));
    }
}

#[test]
fn outsiders_keep_their_address_at_pods_of_the_node_that_they_came_by() {
    let mut site = Topology::new(1);
    for family in FAMILIES {
        for service in published(family) {
            site.serve(service, row(family, &[pod(0)]));
            assert_eq!(ask(&site.outside, service), ("0".into(), at(family, OUTSIDE)));
            site.serve(service, row(family, &[FAR_POD]));
            assert_eq!(ask(&site.outside, service), ("far".into(), at(family, AMONG_PODS)));
        }
    }
}

#[test]
fn under_local_outsiders_stay_on_the_node_or_get_no_answer_and_insiders_go_anywhere() {
    let mut site = Topology::new(2);
    for family in FAMILIES {
        let local = |here: &[[u8; 4]]| ServiceRow {
            outside: Some(row(family, here).endpoints),
            ..row(family, &[FAR_POD])
        };
        for service in published(family) {
            site.serve(service, local(&[pod(1)]));
            assert_eq!(ask(&site.outside, service), ("1".into(), at(family, OUTSIDE)));
            site.serve(service, local(&[]));
            assert!(gets_no_answer(&site.outside, service), "{service:?}");
            assert_eq!(ask(&site.pods[0], service), ("far".into(), at(family, pod(0))));
            assert_eq!(ask(&site.near, service), ("far".into(), at(family, AMONG_PODS)));
        }
        assert_eq!(
            ask(&site.far_pod, published(family)[0]),
            ("far".into(), at(family, AMONG_PODS))
        );
    }
}

#[test]
fn an_endpoint_that_is_the_node_itself_sees_the_outsider() {
    let mut site = Topology::new(0);
    site.near.serve(PORT, "node");
    for family in FAMILIES {
        let (service, row) = (tcp(family, BALANCER, 80), row(family, &[NODE]));
        site.serve(service, ServiceRow { outside: Some(row.endpoints.clone()), ..row });
        assert_eq!(ask(&site.outside, service), ("node".into(), at(family, OUTSIDE)));
    }
}

#[test]
fn without_any_endpoint_everybody_is_refused_by_every_way() {
    let mut site = Topology::new(1);
    for family in FAMILIES {
        for service in published(family).into_iter().chain([tcp(family, CLUSTER_IP, 80)]) {
            site.serve(service, ServiceRow::default());
            for client in [&site.outside, &site.near, &site.pods[0]] {
                let refused = client.ask(service.address, service.port).expect_err("no endpoint");
                assert_eq!(refused.kind(), ErrorKind::ConnectionRefused, "{service:?}");
            }
        }
    }
}

#[test]
fn only_clients_in_the_source_ranges_get_an_answer() {
    let mut site = Topology::new(2);
    for family in FAMILIES {
        let service = tcp(family, BALANCER, 80);
        let only = |ranges: &[Cidr]| ServiceRow {
            sources: Some(ranges.iter().copied().collect()),
            ..row(family, &[pod(1)])
        };
        site.serve(
            service,
            only(&[range(family, [192, 0, 2, 8], 31), range(family, [192, 0, 2, 8], 29)]),
        );
        assert_eq!(ask(&site.outside, service).0, "1");
        assert!(gets_no_answer(&site.pods[0], service) && gets_no_answer(&site.near, service));
        site.serve(service, only(&[range(family, pod(0), 32)]));
        assert_eq!(ask(&site.pods[0], service).0, "1");
        assert!(gets_no_answer(&site.outside, service));
        site.serve(service, only(&[Cidr::new(service.address, 0)]));
        assert_eq!(ask(&site.outside, service).0, "1");
    }
}

#[test]
fn host_ports_of_one_number_are_told_apart_by_address_and_protocol() {
    let (mut site, family) = (Topology::new(3), Family::V4);
    let (loopback, of_node) = (tcp(family, [127, 0, 0, 1], 54_323), tcp(family, NODE, 54_323));
    site.serve(loopback, row(family, &[pod(0)]));
    site.serve(of_node, row(family, &[pod(1)]));
    site.serve(ServiceAddress { protocol: Protocol::Udp, ..of_node }, row(family, &[pod(2)]));
    assert_eq!(ask(&site.near, loopback), ("0".into(), at(family, AMONG_PODS)));
    assert_eq!(ask(&site.near, of_node), ("1".into(), at(family, NODE)));
    assert_eq!(ask(&site.outside, of_node), ("1".into(), at(family, OUTSIDE)));
    let (server, client) = (datagrams(&site.pods[2], PORT), datagrams(&site.near, 0));
    client.send_to(b"hello", (of_node.address, of_node.port)).expect("sent");
    assert_eq!(server.recv(&mut [0; 16]).expect("received"), 5);
}

#[test]
fn a_pod_does_not_reach_the_nodes_loopback() {
    let site = Topology::new(1);
    site.near.serve(9090, "private");
    site.pods[0].run(|| {
        write_setting("ipv4/conf/eth0/route_localnet", "1");
        let mut netlink = Netlink::open().expect("rtnetlink");
        let lo = netlink.link("lo").expect("links").expect("lo").index;
        netlink
            .delete_address(lo, Cidr::v4(Ipv4Addr::LOCALHOST, 8))
            .expect("no loopback of its own");
    });
    assert!(gets_no_answer(&site.pods[0], tcp(Family::V4, [127, 0, 0, 1], 9090)));
}

fn datagrams(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = namespace.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))).expect("bind");
    socket.set_read_timeout(Some(LIMIT)).expect("a limit");
    socket
}

#[test]
fn datagrams_of_ipv6_move_to_an_endpoint_of_now() {
    let (mut site, family) = (Topology::new(3), Family::V6);
    let service = ServiceAddress { protocol: Protocol::Udp, ..tcp(family, CLUSTER_IP, 53) };
    let client = datagrams(&site.pods[0], 0);
    for number in [1, 2] {
        let server = datagrams(&site.pods[usize::from(number)], PORT);
        site.serve(service, row(family, &[pod(number)]));
        client.send_to(b"hello", (service.address, service.port)).expect("sent");
        assert_eq!(server.recv(&mut [0; 16]).expect("received"), 5);
    }
}

/// The first packet of an association (RFC 9260, 3.3.2), by hand: the kernel need not speak SCTP to lead it on.
fn sctp_init(port: u16) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 7, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    let mut packet = [&40_000u16.to_be_bytes()[..], &port.to_be_bytes(), &[0; 8], &chunk].concat();
    let shift = |sum: u32, _| (sum >> 1) ^ ((sum & 1) * 0x82f6_3b78);
    let sum = !packet.iter().fold(!0, |sum, byte| (0..8).fold(sum ^ u32::from(*byte), shift));
    packet[8..12].copy_from_slice(&sum.to_le_bytes());
    packet
}

#[test]
fn sctp_is_led_to_its_endpoint() {
    let mut site = Topology::new(2);
    for (family, domain) in [(Family::V4, AddressFamily::INET), (Family::V6, AddressFamily::INET6)]
    {
        let service = ServiceAddress { protocol: Protocol::Sctp, ..tcp(family, CLUSTER_IP, 3868) };
        site.serve(service, row(family, &[pod(1)]));
        let raw = |pod: &Namespace| {
            UdpSocket::from(
                pod.run(|| rustix::net::socket(domain, SocketType::RAW, Some(ipproto::SCTP)))
                    .expect("a raw socket"),
            )
        };
        let (client, server, mut received) = (raw(&site.pods[0]), raw(&site.pods[1]), [0; 128]);
        server.set_read_timeout(Some(LIMIT)).expect("a limit");
        client.send_to(&sctp_init(service.port), (service.address, 0)).expect("sent");
        let bytes = server.recv(&mut received).expect("received");
        assert!(received[..bytes].ends_with(&sctp_init(PORT)), "{family:?}");
    }
}

#[test]
fn a_node_that_starts_with_one_family_leaves_the_other_until_it_is_added() {
    let (mut site, family) = (Topology::new(3), Family::V6);
    let service = tcp(family, CLUSTER_IP, 80);
    site.serve(service, row(family, &[pod(1)]));
    let first = DataplaneConfig { families: vec![config(Family::V4, 0)], mtu_bytes: 1500 };
    site.dataplane = site.near.run(|| Dataplane::open(first)).expect("a data path");
    site.serve(service, row(family, &[pod(2)]));
    assert_eq!(ask(&site.pods[0], service).0, "1");
    for _ in 0..2 {
        site.dataplane.add_family(config(family, 0)).expect("IPv6");
        assert_eq!(ask(&site.pods[0], service).0, "2");
    }
    assert_eq!(
        site.dataplane.attached().expect("links")["veth0"],
        FAMILIES.map(|family| at(family, pod(0)))
    );
    assert!(site.dataplane.add_family(config(family, 1)).is_err());
}

#[test]
fn pods_keep_their_address_in_all_of_a_network_that_has_grown_also_when_their_node_starts_anew() {
    let (mut site, family) = (Topology::new(1), Family::V4);
    // Somebody outside stands in for the pod of a node that has its part of the larger network.
    let beyond = [10, 192, 0, 2];
    site.outside.run(|| {
        let mut netlink = Netlink::open().expect("rtnetlink");
        let link = netlink.link("lan").expect("links").expect("the cable's end").index;
        netlink.add_address(link, range(family, beyond, 32)).expect("an address");
    });
    site.near.route(range(family, beyond, 24).network(), "lan", at(family, OUTSIDE));
    site.outside.serve(PORT, "beyond");
    let seen = |site: &Topology| ask(&site.pods[0], tcp(family, beyond, PORT)).1;
    assert_eq!(seen(&site), at(family, NODE));
    site.dataplane.apply_network(range(family, [10, 192, 0, 0], 10)).expect("a larger network");
    assert_eq!(seen(&site), at(family, pod(0)));
    let first = DataplaneConfig { families: vec![config(family, 0)], mtu_bytes: 1500 };
    site.dataplane = site.near.run(|| Dataplane::open(first)).expect("a data path");
    assert_eq!(seen(&site), at(family, pod(0)));
    site.dataplane.apply_network(config(family, 0).cluster_pods).expect("the first again");
    assert_eq!(seen(&site), at(family, NODE));
}
