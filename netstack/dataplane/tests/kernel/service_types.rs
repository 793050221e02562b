//! Kernel tests of endpoint selection and source addresses for ClusterIP, NodePort, LoadBalancer and host ports, in
//! both IP families.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use podium_dataplane::{Dataplane, DataplaneConfig, Family, Protocol, ServiceAddress, ServiceRow};
use podium_link::Cidr;
use podium_link::netlink::Netlink;
use rustix::net::{AddressFamily, SocketType, ipproto};

use crate::namespace::{LIMIT, Namespace, write_setting};
use crate::topology::{
    BALANCER, CLUSTER_IP, FAMILIES, FAR_POD, NODE, NODE_POD_ADDRESS, OUTSIDE, PORT, Topology, at,
    config, is_dropped, pod, range, row, tcp,
};

/// Returns the name of the responding server and the client address it saw.
fn ask(client: &Namespace, to: ServiceAddress) -> (String, IpAddr) {
    client.ask(to.address, to.port).unwrap_or_else(|error| panic!("{to:?}: {error}"))
}

/// Two externally reachable Service addresses: a node port, and a load balancer or external IP.
fn published(family: Family) -> [ServiceAddress; 2] {
    [tcp(family, NODE, 30_080), tcp(family, BALANCER, 80)]
}

#[test]
fn cluster_ip_preserves_source_except_for_hairpin() {
    let mut site = Topology::new(2);
    for family in FAMILIES {
        let (service, sees) = (tcp(family, CLUSTER_IP, 80), |name: &str, client| {
            (name.to_owned(), at(family, client))
        });
        for (endpoint, name) in [(FAR_POD, "far"), (pod(1), "1")] {
            site.serve(service, row(family, &[endpoint]));
            assert_eq!(ask(&site.pods[0], service), sees(name, pod(0)));
            assert_eq!(ask(&site.near, service), sees(name, NODE_POD_ADDRESS));
        }
        assert_eq!(ask(&site.pods[1], service), sees("1", NODE_POD_ADDRESS));
    }
}

#[test]
fn external_source_is_preserved_for_local_endpoints() {
    let mut site = Topology::new(1);
    for family in FAMILIES {
        for service in published(family) {
            site.serve(service, row(family, &[pod(0)]));
            assert_eq!(ask(&site.outside, service), ("0".into(), at(family, OUTSIDE)));
            site.serve(service, row(family, &[FAR_POD]));
            assert_eq!(ask(&site.outside, service), ("far".into(), at(family, NODE_POD_ADDRESS)));
        }
    }
}

#[test]
fn local_traffic_policy_restricts_only_external_clients() {
    let mut site = Topology::new(2);
    for family in FAMILIES {
        let local = |here: &[[u8; 4]]| ServiceRow {
            external_endpoints: Some(row(family, here).endpoints),
            ..row(family, &[FAR_POD])
        };
        for service in published(family) {
            site.serve(service, local(&[pod(1)]));
            assert_eq!(ask(&site.outside, service), ("1".into(), at(family, OUTSIDE)));
            site.serve(service, local(&[]));
            assert!(is_dropped(&site.outside, service), "{service:?}");
            assert_eq!(ask(&site.pods[0], service), ("far".into(), at(family, pod(0))));
            assert_eq!(ask(&site.near, service), ("far".into(), at(family, NODE_POD_ADDRESS)));
        }
        assert_eq!(
            ask(&site.far_pod, published(family)[0]),
            ("far".into(), at(family, NODE_POD_ADDRESS))
        );
    }
}

#[test]
fn host_network_endpoint_sees_external_source() {
    let mut site = Topology::new(0);
    site.near.serve(PORT, "node");
    for family in FAMILIES {
        let (service, row) = (tcp(family, BALANCER, 80), row(family, &[NODE]));
        site.serve(service, ServiceRow { external_endpoints: Some(row.endpoints.clone()), ..row });
        assert_eq!(ask(&site.outside, service), ("node".into(), at(family, OUTSIDE)));
    }
}

#[test]
fn service_of_any_type_refuses_connections_without_endpoints() {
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
fn clients_outside_load_balancer_source_ranges_are_dropped() {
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
        assert!(is_dropped(&site.pods[0], service) && is_dropped(&site.near, service));
        site.serve(service, only(&[range(family, pod(0), 32)]));
        assert_eq!(ask(&site.pods[0], service).0, "1");
        assert!(is_dropped(&site.outside, service));
        site.serve(service, only(&[Cidr::new(service.address, 0)]));
        assert_eq!(ask(&site.outside, service).0, "1");
    }
}

#[test]
fn host_ports_are_distinguished_by_address_and_protocol() {
    let (mut site, family) = (Topology::new(3), Family::V4);
    let (loopback, of_node) = (tcp(family, [127, 0, 0, 1], 54_323), tcp(family, NODE, 54_323));
    site.serve(loopback, row(family, &[pod(0)]));
    site.serve(of_node, row(family, &[pod(1)]));
    site.serve(ServiceAddress { protocol: Protocol::Udp, ..of_node }, row(family, &[pod(2)]));
    assert_eq!(ask(&site.near, loopback), ("0".into(), at(family, NODE_POD_ADDRESS)));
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
    assert!(is_dropped(&site.pods[0], tcp(Family::V4, [127, 0, 0, 1], 9090)));
}

fn datagrams(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = namespace.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))).expect("bind");
    socket.set_read_timeout(Some(LIMIT)).expect("a limit");
    socket
}

#[test]
fn ipv6_udp_flow_moves_to_a_current_endpoint() {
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

/// Builds an SCTP INIT packet (RFC 9260, 3.3.2). The kernel can forward it without the SCTP module.
fn sctp_init(port: u16) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 7, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    let mut packet = [&40_000u16.to_be_bytes()[..], &port.to_be_bytes(), &[0; 8], &chunk].concat();
    let shift = |sum: u32, _| (sum >> 1) ^ ((sum & 1) * 0x82f6_3b78);
    let sum = !packet.iter().fold(!0, |sum, byte| (0..8).fold(sum ^ u32::from(*byte), shift));
    packet[8..12].copy_from_slice(&sum.to_le_bytes());
    packet
}

#[test]
fn sctp_is_forwarded_to_its_endpoint() {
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
fn ipv4_only_restart_keeps_existing_ipv6_services() {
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
fn enlarged_cluster_cidr_is_not_masqueraded_across_restarts() {
    let (mut site, family) = (Topology::new(1), Family::V4);
    // The external host acts as a pod in the added part of the cluster CIDR.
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
