//! Single-node kernel tests of pod attachment, Services and restarts.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd as _;

use podium_dataplane::{
    Dataplane, DataplaneConfig, Endpoint, FamilyConfig, NODE_LINK, PodLink, Protocol,
    ServiceAddress, ServiceTable, TableMonitor, link_name,
};
use podium_link::netlink::Netlink;

use crate::namespace::{LIMIT, Namespace, cidr};

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 50);
const NODE: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 1);

fn pod_address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, 0, last)
}

fn uid(last: u8) -> String {
    format!("{last:08x}-0000-4000-8000-000000000000")
}

/// A test node whose pods have addresses that end in .2, .3 and so on.
struct Node {
    namespace: Namespace,
    pods: Vec<Namespace>,
}

impl Node {
    fn new(pods: u8) -> Self {
        let namespace = Namespace::new();
        namespace.run(|| {
            // Some test kernels lack dummy interfaces; any interface of the right name works.
            let own = File::open("/proc/thread-self/ns/net").expect("this namespace");
            let mut netlink = Netlink::open().expect("rtnetlink");
            netlink.add_veth(NODE_LINK, "other-end", own.as_fd(), 1500).expect("the node's link");
            crate::namespace::route_packets();
        });
        let node = Self { namespace, pods: (0..pods).map(|_| Namespace::new()).collect() };
        let mut dataplane = node.open();
        for (last, pod) in (2..).zip(&node.pods) {
            node.attach(&mut dataplane, last, pod);
        }
        node
    }

    fn open(&self) -> Dataplane {
        self.namespace.run(|| {
            Dataplane::open(DataplaneConfig {
                families: vec![FamilyConfig {
                    node_pods: cidr("10.244.0.0/24"),
                    cluster_pods: cidr("10.244.0.0/16"),
                    services: cidr("10.96.0.0/16"),
                    dns: Some(Ipv4Addr::new(10, 96, 0, 10).into()),
                }],
                mtu_bytes: 1500,
            })
            .expect("a data path")
        })
    }

    fn attach(&self, dataplane: &mut Dataplane, last: u8, pod: &Namespace) {
        let name = link_name(&uid(last));
        let link =
            PodLink { name: &name, namespace: pod.as_fd(), addresses: &[pod_address(last).into()] };
        self.namespace.run(|| dataplane.attach_pod(&link)).expect("attach");
    }
}

fn service() -> ServiceAddress {
    ServiceAddress { address: SERVICE.into(), protocol: Protocol::Tcp, port: 80 }
}

fn table(endpoints: &[u8]) -> ServiceTable {
    let endpoint = |last: &u8| Endpoint { address: pod_address(*last).into(), port: 8080 };
    ServiceTable::from([(service(), endpoints.iter().map(endpoint).collect())])
}

#[test]
fn pods_and_node_reach_each_other_with_their_own_addresses() {
    let node = Node::new(2);
    node.pods[1].serve(8080, "second");
    node.namespace.serve(9090, "node");
    assert_eq!(
        node.pods[0].ask(pod_address(3), 8080).expect("pod to pod"),
        ("second".into(), pod_address(2).into())
    );
    assert_eq!(
        node.namespace.ask(pod_address(3), 8080).expect("node to pod"),
        ("second".into(), NODE.into())
    );
    assert_eq!(
        node.pods[0].ask(NODE, 9090).expect("pod to node"),
        ("node".into(), pod_address(2).into())
    );
}

#[test]
fn dns_address_leads_to_no_other_server_of_the_node() {
    const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
    let node = Node::new(1);
    node.namespace.serve(podium_dataplane::DNS_LISTEN_PORT, "dns");
    node.namespace.serve(6443, "api");
    for client in [&node.pods[0], &node.namespace] {
        assert_eq!(client.ask(DNS, 53).expect("DNS").0, "dns");
    }
    let refusal = node.pods[0].ask(DNS, 6443).expect_err("the API");
    assert_eq!(refusal.kind(), std::io::ErrorKind::ConnectionRefused);
}

#[test]
fn a_service_is_reached_from_pods_from_the_node_and_from_its_own_pod() {
    let node = Node::new(2);
    node.pods[1].serve(8080, "second");
    let mut dataplane = node.open();
    assert_eq!(dataplane.apply_services(&table(&[3])).expect("apply"), 1);
    assert_eq!(
        node.pods[0].ask(SERVICE, 80).expect("from a pod"),
        ("second".into(), pod_address(2).into())
    );
    assert_eq!(
        node.namespace.ask(SERVICE, 80).expect("from the node"),
        ("second".into(), NODE.into())
    );
    // Hairpin: the pod must not see its own address as the client's.
    assert_eq!(node.pods[1].ask(SERVICE, 80).expect("from itself"), ("second".into(), NODE.into()));
}

#[test]
fn a_service_without_endpoints_refuses_at_once() {
    let node = Node::new(1);
    let mut dataplane = node.open();
    dataplane.apply_services(&table(&[])).expect("apply");
    for client in [&node.pods[0], &node.namespace] {
        let error = client.ask(SERVICE, 80).expect_err("no endpoint");
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    }
}

#[test]
fn additional_service_cidr_is_served() {
    let node = Node::new(2);
    let mut dataplane = node.open();
    let (address, nobody) = (Ipv4Addr::new(203, 0, 113, 10), Ipv4Addr::new(203, 0, 113, 11));
    let added = BTreeSet::from([cidr("203.0.113.0/24")]);
    node.namespace.run(|| dataplane.apply_ranges(&added)).expect("a range");
    let mut services = ServiceTable::new();
    let service = ServiceAddress { address: address.into(), protocol: Protocol::Tcp, port: 80 };
    services.insert(
        service,
        [Endpoint { address: pod_address(3).into(), port: 8080 }].into_iter().collect(),
    );
    dataplane.apply_services(&services).expect("apply");
    node.pods[1].serve(8080, "second");
    assert_eq!(
        node.namespace.ask(address, 80).expect("from the node"),
        ("second".into(), NODE.into())
    );
    assert_eq!(node.pods[0].ask(address, 80).expect("from a pod").0, "second");
    // A restarted dataplane finds the range and removes it.
    let mut dataplane = node.open();
    for client in [&node.pods[0], &node.namespace] {
        let error = client.ask(nobody, 80).expect_err("no such service");
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    }
    node.namespace.run(|| dataplane.apply_ranges(&BTreeSet::new())).expect("no range");
    let error = node.namespace.ask(nobody, 80).expect_err("no way there");
    assert_ne!(error.kind(), std::io::ErrorKind::ConnectionRefused);
}

#[test]
fn connections_spread_evenly_over_the_endpoints_and_follow_changes() {
    let node = Node::new(4);
    for (pod, name) in node.pods[1..].iter().zip(["a", "b", "c"]) {
        pod.serve(8080, name);
    }
    let mut dataplane = node.open();
    dataplane.apply_services(&table(&[3, 4, 5])).expect("apply");
    let mut counts = std::collections::BTreeMap::<String, u32>::new();
    for _ in 0..300 {
        *counts.entry(node.pods[0].ask(SERVICE, 80).expect("an answer").0).or_default() += 1;
    }
    // Binomial, n = 300, p = 1/3: 60 to 140 is nearly five standard deviations.
    assert!(
        counts.len() == 3 && counts.values().all(|count| (60..=140).contains(count)),
        "{counts:?}"
    );
    dataplane.apply_services(&table(&[4])).expect("apply");
    for _ in 0..20 {
        assert_eq!(node.pods[0].ask(SERVICE, 80).expect("an answer").0, "b");
    }
}

/// Answers every datagram with a name.
fn serve_datagrams(pod: &Namespace, name: &'static str) {
    let socket = pod.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 8080)).expect("bind"));
    std::thread::spawn(move || {
        loop {
            let (_, client) = socket.recv_from(&mut [0; 16]).expect("a datagram");
            // The client may already have closed its port.
            let _ = socket.send_to(name.as_bytes(), client);
        }
    });
}

#[test]
fn udp_flow_moves_to_a_current_endpoint() {
    let node = Node::new(3);
    serve_datagrams(&node.pods[1], "first");
    serve_datagrams(&node.pods[2], "second");
    let client = node.pods[0].run(|| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind");
        socket.connect((SERVICE, 80)).expect("connect");
        socket.set_read_timeout(Some(LIMIT)).expect("a limit");
        socket
    });
    let ask = || {
        let mut answer = [0; 16];
        client.send(b"who?").expect("sent");
        let bytes = client.recv(&mut answer).expect("an answer");
        String::from_utf8_lossy(&answer[..bytes]).into_owned()
    };
    let datagrams = |endpoints: &[u8]| -> ServiceTable {
        let rows = table(endpoints).into_iter();
        rows.map(|(row, all)| (ServiceAddress { protocol: Protocol::Udp, ..row }, all)).collect()
    };
    let mut dataplane = node.open();
    dataplane.apply_services(&datagrams(&[3])).expect("apply");
    assert_eq!(ask(), "first");
    dataplane.apply_services(&datagrams(&[3, 4])).expect("apply");
    assert_eq!(ask(), "first", "its endpoint is still there");
    dataplane.apply_services(&datagrams(&[4])).expect("apply");
    assert_eq!(ask(), "second");
    // After a crash between the table update and the conntrack cleanup, the next process cleans up.
    drop(dataplane);
    let mut next = node.open();
    next.apply_services(&datagrams(&[3])).expect("apply");
    assert_eq!(ask(), "first");
}

/// Sends what `nft flush ruleset` sends: a batch with one `NFT_MSG_DELTABLE` that names no family and no table.
fn flush_ruleset() {
    use rustix::net::{AddressFamily, SendFlags, SocketType, netlink};
    let encode = |kind: u16| {
        let header =
            [&20_u32.to_ne_bytes()[..], &kind.to_ne_bytes(), &1_u16.to_ne_bytes(), &[0; 8]];
        [&header.concat()[..], &[0, 0, 0, 10]].concat()
    };
    let batch = [16, (10 << 8) | 2, 17].map(encode).concat();
    let socket =
        rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, Some(netlink::NETFILTER));
    rustix::net::send(socket.expect("a socket"), &batch, SendFlags::empty()).expect("sent");
}

#[test]
fn flushed_ruleset_is_detected() {
    let node = Node::new(0);
    let mut monitor = node.namespace.run(TableMonitor::open).expect("a monitor");
    node.open().apply_services(&table(&[3])).expect("apply");
    assert!(!monitor.detect_deletion().expect("listed"));
    node.namespace.run(flush_ruleset);
    assert!(monitor.detect_deletion().expect("listed"));
}

#[test]
fn udp_flow_that_predates_a_host_port_reaches_its_pod() {
    let node = Node::new(2);
    serve_datagrams(&node.pods[1], "pod");
    let mut dataplane = node.open();
    dataplane.apply_services(&ServiceTable::new()).expect("apply");
    let client = node.pods[0].run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("bind"));
    client.connect((NODE, 8125)).expect("connect");
    client.set_read_timeout(Some(LIMIT)).expect("a limit");
    let ask = || client.send(b"who?").and_then(|_| client.recv(&mut [0; 16]));
    assert_eq!(ask().expect_err("nobody").kind(), std::io::ErrorKind::ConnectionRefused);
    let port = ServiceAddress { address: NODE.into(), protocol: Protocol::Udp, port: 8125 };
    let taken = table(&[3]).into_values().map(|pod| (port, pod)).collect();
    dataplane.apply_services(&taken).expect("apply");
    assert_eq!(ask().expect("an answer"), "pod".len());
}

#[test]
fn connections_to_deleted_pod_are_reset_or_rejected() {
    let node = Node::new(2);
    let listener = node.pods[1].run(|| TcpListener::bind((pod_address(3), 8080)).expect("listen"));
    let mut dataplane = node.open();
    dataplane.apply_services(&table(&[3])).expect("apply");
    let connect = |from: &Namespace, to: (Ipv4Addr, u16)| {
        let stream = from.run(|| TcpStream::connect(to)).expect("connected");
        stream.set_read_timeout(Some(LIMIT)).expect("a limit");
        stream
    };
    let clients = [&node.pods[0], &node.namespace];
    let targets = [(SERVICE, 80), (pod_address(3), 8080)];
    let mut streams: Vec<_> =
        clients.into_iter().flat_map(|from| targets.map(|to| connect(from, to))).collect();
    let held: Vec<_> = streams.iter().map(|_| listener.accept().expect("accepted")).collect();
    // The pod disappears without closing the connection.
    node.namespace
        .run(|| dataplane.detach_pod(&link_name(&uid(3)), &[pod_address(3).into()]))
        .expect("gone");
    for stream in &mut streams {
        stream.write_all(b"anybody?").expect("it is not known yet");
        let ended = stream.read(&mut [0; 16]).expect_err("nobody answers");
        assert_eq!(ended.kind(), std::io::ErrorKind::ConnectionReset);
    }
    for client in clients {
        let refused = client.ask(pod_address(3), 8080).expect_err("nobody is there");
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    }
    drop(held);
}

#[test]
fn restart_preserves_kernel_state() {
    let node = Node::new(2);
    node.pods[1].serve(8080, "second");
    let mut first = node.open();
    let (mut both, other) = (table(&[3]), ServiceAddress { port: 81, ..service() });
    both.insert(other, both[&service()].clone());
    first.apply_services(&both).expect("apply");
    drop(first);
    let mut second = node.open();
    assert_eq!(node.pods[0].ask(SERVICE, 81).expect("an answer").0, "second");
    // The first update removes entries that were deleted during the restart.
    second.apply_services(&table(&[3])).expect("apply");
    assert_eq!(node.pods[0].ask(SERVICE, 80).expect("an answer").0, "second");
    assert!(node.pods[0].ask(SERVICE, 81).is_err());
    assert_eq!(second.apply_services(&table(&[3])).expect("apply"), 0);
    assert_eq!(node.namespace.run(|| second.attached()).expect("links").len(), 2);
}

#[test]
fn service_can_be_deleted_and_recreated() {
    let node = Node::new(2);
    node.pods[1].serve(8080, "second");
    let mut dataplane = node.open();
    for _ in 0..3 {
        dataplane.apply_services(&table(&[3])).expect("add");
        assert!(node.pods[0].ask(SERVICE, 80).is_ok());
        dataplane.apply_services(&ServiceTable::new()).expect("remove");
        assert!(node.pods[0].ask(SERVICE, 80).is_err());
    }
}

#[test]
fn detach_removes_the_pod_and_is_idempotent() {
    let node = Node::new(1);
    let mut dataplane = node.open();
    let name = link_name(&uid(2));
    node.namespace.run(|| {
        for _ in 0..2 {
            dataplane.detach_pod(&name, &[pod_address(2).into()]).expect("detach");
        }
        assert!(dataplane.attached().expect("links").is_empty());
    });
}

#[test]
fn repeated_attach_does_not_restore_an_address_removed_inside_the_pod() {
    let node = Node::new(1);
    let mut inside = node.pods[0].run(|| Netlink::open().expect("rtnetlink"));
    let link = inside.link("eth0").expect("links").expect("the pod's link").index;
    let address = cidr("10.244.0.2/32");
    assert!(inside.addresses(link).expect("addresses").contains(&address));
    inside.delete_address(link, address).expect("deleted");
    node.attach(&mut node.open(), 2, &node.pods[0]);
    assert!(!inside.addresses(link).expect("addresses").contains(&address));
}
