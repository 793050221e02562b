//! Kernel tests of the conntrack cleanup after pods and endpoints end, and of UDP flows to the node.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use podium_dataplane::Endpoint;
use rustix::net::{AddressFamily, SocketType};

use crate::namespace::{LIMIT, Namespace};
use crate::topology::{
    CLUSTER_IP, FAMILIES, FAR_POD, NODE, NODE_POD_ADDRESS, OUTSIDE, Topology, at, pod, row, tcp,
};

const SIP: u16 = 5060;

fn bind(namespace: &Namespace, port: u16) -> UdpSocket {
    let socket = namespace.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))).expect("bind");
    socket.set_read_timeout(Some(LIMIT)).expect("a limit");
    socket
}

/// Sends a datagram to the peer's [`SIP`] port, and returns the source port that the peer sees.
fn greet(socket: &UdpSocket, peer: &UdpSocket, address: IpAddr) -> u16 {
    socket.send_to(b"hello", (address, SIP)).expect("send");
    peer.recv_from(&mut [0; 8]).expect("a greeting").1.port()
}

#[test]
fn masqueraded_port_is_freed_with_its_pod_and_other_flows_stay() {
    for restarts in [false, true] {
        let mut topology = Topology::new(3);
        let peer = bind(&topology.outside, SIP);
        let (old, other) = (bind(&topology.pods[0], SIP), bind(&topology.pods[1], SIP));
        let outside = FAMILIES.map(|family| at(family, OUTSIDE));
        assert_eq!(outside.map(|address| greet(&old, &peer, address)), [SIP; 2]);
        let other_ports = outside.map(|address| greet(&other, &peer, address));
        assert!(!other_ports.contains(&SIP), "the first pod's entry holds the port");
        topology.stop(0);
        if restarts {
            topology.restart();
        }
        topology.dataplane.flow_cleaner().clean(Instant::now()).expect("clean");
        assert_eq!(outside.map(|address| greet(&other, &peer, address)), other_ports);
        let new = bind(&topology.pods[2], SIP);
        assert_eq!(outside.map(|address| greet(&new, &peer, address)), [SIP; 2], "{restarts}");
    }
}

#[test]
fn reused_address_inherits_no_flow_even_before_the_background_cleanup() {
    for restarts in [false, true] {
        let mut topology = Topology::new(1);
        let peer = bind(&topology.outside, SIP);
        let old = bind(&topology.pods[0], SIP);
        for family in FAMILIES {
            assert_eq!(greet(&old, &peer, at(family, OUTSIDE)), SIP);
        }
        topology.stop(0);
        if restarts {
            topology.restart();
        }
        topology.start(0);
        // An inherited entry would forward these datagrams to the new pod.
        let node = bind(&topology.near, SIP);
        for family in FAMILIES {
            assert_eq!(greet(&peer, &node, at(family, NODE)), SIP);
        }
    }
}

#[test]
fn flow_with_an_ended_remote_pod_is_deleted() {
    let mut topology = Topology::new(1);
    let far = bind(&topology.far_pod, SIP);
    let client = bind(&topology.pods[0], SIP);
    for family in FAMILIES {
        greet(&client, &far, at(family, FAR_POD));
    }
    let count = |topology: &Topology| {
        let path = "/proc/thread-self/net/nf_conntrack";
        let entries = topology.near.run(|| std::fs::read_to_string(path)).expect(path);
        entries.matches("sport=5060").count()
    };
    topology.restart();
    let cleaner = topology.dataplane.flow_cleaner();
    cleaner.clean(Instant::now()).expect("clean");
    assert_eq!(count(&topology), 4, "two directions in two families");
    cleaner.add_remote_pods(FAMILIES.map(|family| at(family, FAR_POD)));
    cleaner.clean(Instant::now()).expect("clean");
    assert_eq!(count(&topology), 0);
}

/// Connects from a fixed source port, as NFS clients do.
fn connect_from_fixed_port(client: &Namespace, server: SocketAddr, limit: Duration) -> bool {
    use rustix::net::sockopt::{Timeout, set_socket_timeout};
    let (family, any) = match server {
        SocketAddr::V4(_) => (AddressFamily::INET, IpAddr::from([0; 4])),
        SocketAddr::V6(_) => (AddressFamily::INET6, IpAddr::from([0; 16])),
    };
    let socket =
        client.run(|| rustix::net::socket(family, SocketType::STREAM, None)).expect("a socket");
    rustix::net::bind(&socket, &SocketAddr::new(any, 999)).expect("bind");
    set_socket_timeout(&socket, Timeout::Send, Some(limit)).expect("a limit");
    rustix::net::connect(&socket, &server).is_ok()
}

#[test]
fn unanswered_connection_leaves_a_removed_endpoint_and_established_one_stays() {
    const SHORT: Duration = Duration::from_millis(100);
    for (family, restarts) in
        FAMILIES.into_iter().flat_map(|family| [(family, false), (family, true)])
    {
        let mut topology = Topology::new(2);
        let service = tcp(family, CLUSTER_IP, 80);
        let address = SocketAddr::new(service.address, service.port);
        let listener = topology
            .far_pod
            .run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, 90)))
            .expect("listen");
        topology.serve(
            service,
            [Endpoint { address: at(family, FAR_POD), port: 90 }].into_iter().collect(),
        );
        let mut established =
            topology.pods[0].run(|| TcpStream::connect(address)).expect("connect");
        let (mut accepted, _) = listener.accept().expect("accept");
        // No host on the LAN has this address.
        topology.serve(service, row(family, &[[192, 0, 2, 77]]));
        assert!(!connect_from_fixed_port(&topology.pods[0], address, SHORT));
        if restarts {
            topology.restart();
        }
        topology.serve(service, row(family, &[pod(1)]));
        let cleaner = topology.dataplane.flow_cleaner();
        assert!(!connect_from_fixed_port(&topology.pods[0], address, SHORT), "the entry is stale");
        cleaner.clean(Instant::now() + LIMIT).expect("clean");
        assert!(
            connect_from_fixed_port(&topology.pods[0], address, LIMIT),
            "{family:?} {restarts}"
        );
        established.write_all(b"x").expect("write");
        accepted.set_read_timeout(Some(LIMIT)).expect("a limit");
        accepted.read_exact(&mut [0]).expect("the draining endpoint still receives");
    }
}

#[test]
fn udp_reply_follows_the_address_of_the_latest_flow_in_both_families() {
    let topology = Topology::new(1);
    let (server, client) = (bind(&topology.near, SIP), bind(&topology.pods[0], SIP));
    // The first reply is fragmented.
    for (address, bytes) in [(NODE, 60_000), (NODE_POD_ADDRESS, 1), ([198, 18, 0, 1], 1)] {
        for family in FAMILIES {
            client.send_to(b"?", (at(family, address), SIP)).expect("send");
            let (_, from) = server.recv_from(&mut [0]).expect("a request");
            assert_eq!(from.ip().to_canonical(), at(family, pod(0)));
            server.send_to(&vec![7; bytes], from).expect("send");
            let (_, from) = client.recv_from(&mut [0]).expect("a reply");
            assert_eq!(from.ip().to_canonical(), at(family, address));
        }
    }
}

#[test]
fn address_for_any_port_keeps_ports_yields_to_listed_ones_and_moves_udp_flows() {
    use podium_dataplane::{ServiceAddress, ServiceRow};

    use crate::topology::PORT;

    for family in FAMILIES {
        let mut topology = Topology::new(3);
        let address = at(family, CLUSTER_IP);
        let any_port = ServiceAddress::any_port(address);
        let to_pod = |number| {
            ServiceRow::from_iter([Endpoint { address: at(family, pod(number)), port: 0 }])
        };
        topology.serve(any_port, to_pod(1));
        topology.serve(tcp(family, CLUSTER_IP, 80), row(family, &[pod(2)]));
        for (client, port, server) in [(0, PORT, "1"), (1, PORT, "1"), (0, 80, "2")] {
            assert_eq!(topology.pods[client].ask(address, port).expect("an answer").0, server);
        }
        let [client, old, new] = [0, 1, 2].map(|number| bind(&topology.pods[number], SIP));
        greet(&client, &old, address);
        topology.serve(any_port, to_pod(2));
        greet(&client, &new, address);
        topology.serve(any_port, ServiceRow::default());
        let refusal = topology.pods[0].ask(address, PORT).map_err(|error| error.kind());
        assert_eq!(refusal, Err(std::io::ErrorKind::ConnectionRefused));
    }
}
