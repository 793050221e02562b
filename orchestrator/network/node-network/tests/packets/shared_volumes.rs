//! Tests of the path to the NFS servers of shared volumes, together with the node firewall and the Service proxy.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use podium_dataplane::shared_volumes::{
    CLIENT_ADDRESS, ExportRules, FIRST_PORT, LAST_PORT, SERVER_PORT, connect_mounts,
    connect_server, disconnect_server,
};
use podium_dataplane::{Endpoint, Protocol, ServiceAddress, ServiceTable};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::lan::{Lan, Node};
use crate::namespace::{LIMIT, Namespace};
use crate::node::connects;

const PORT: u16 = FIRST_PORT + 7;

fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, node as u8, 1)
}

/// A listener that stands for the NFS server of one node.
struct Server {
    listener: TcpListener,
    _namespace: Namespace,
}

impl Server {
    fn start(lan: &Lan, node: usize) -> Self {
        let namespace = Namespace::new();
        let connect = || connect_server(PORT, namespace.as_fd(), address(node));
        lan.nodes[node].namespace.run(connect).expect("a link");
        let listener = namespace.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, SERVER_PORT)));
        let listener = listener.expect("listen");
        listener.set_nonblocking(true).expect("without waiting");
        Self { listener, _namespace: namespace }
    }

    /// Returns both ends of a connection from `from`, if it is established.
    fn connect(&self, lan: &Lan, from: &Namespace, to: SocketAddr) -> Option<[TcpStream; 2]> {
        let (family, flags) = (AddressFamily::INET, SocketFlags::NONBLOCK);
        let socket = from.run(|| rustix::net::socket_with(family, SocketType::STREAM, flags, None));
        let client = TcpStream::from(socket.expect("a socket"));
        let _under_way = rustix::net::connect(&client, &to);
        (0..3).for_each(|_| lan.settle());
        let (accepted, source) = self.listener.accept().ok()?;
        assert_eq!(source.ip(), CLIENT_ADDRESS);
        Some([client, accepted])
    }

    /// Returns both ends of a connection from the mounts of a node, if it is established.
    fn mount(&self, lan: &Lan, mounts: &[Namespace; 2], node: usize) -> Option<[TcpStream; 2]> {
        self.connect(lan, &mounts[node], (address(node), PORT).into())
    }
}

/// Creates the namespace of each node's mounts.
fn create_mounts(lan: &Lan) -> [Namespace; 2] {
    [0, 1].map(|node| {
        let namespace = Namespace::new();
        let connect = || connect_mounts(namespace.as_fd(), address(node));
        // Each mount of a volume repeats the call.
        (0..2).for_each(|_| lan.nodes[node].namespace.run(connect).expect("a link"));
        namespace
    })
}

/// Both nodes mount the export, and `server` admits `clients`.
fn program(lan: &Lan, server: usize, clients: &[usize]) {
    for (number, node) in lan.nodes.iter().enumerate() {
        let admitted = (PORT, clients.iter().map(|client| address(*client)).collect());
        let rules = ExportRules {
            node: address(number),
            mounted: [(PORT, address(server))].into(),
            served: (number == server).then_some(admitted).into_iter().collect(),
        };
        node.namespace.run(|| rules.apply()).expect("the rules");
    }
}

#[test]
fn only_the_mounts_of_admitted_nodes_reach_a_server() {
    let mut lan = Lan::new();
    let server = Server::start(&lan, 0);
    let mounts = create_mounts(&lan);
    program(&lan, 0, &[0, 1]);
    assert!(server.mount(&lan, &mounts, 0).is_some() && server.mount(&lan, &mounts, 1).is_some());

    let service =
        ServiceAddress { address: [10, 96, 0, 50].into(), protocol: Protocol::Tcp, port: 2049 };
    let endpoint = Endpoint { address: address(0).into(), port: PORT };
    let services = ServiceTable::from([(service, [endpoint].into_iter().collect())]);
    for Node { namespace, dataplane, .. } in &mut lan.nodes {
        namespace.run(|| dataplane.apply_services(&services)).expect("services");
    }
    let through_service = SocketAddr::new(service.address, service.port);
    let link_local = SocketAddr::from(([169, 254, 112, 7], SERVER_PORT));
    let [at_server, at_client] = [0, 1].map(|node| SocketAddr::from((address(node), PORT)));
    // The host's own namespace has the pods in its network, and the mounts of `nfs` volumes.
    let hosts = lan.nodes.iter().map(|node| &node.namespace);
    for from in hosts.chain([&lan.pods[0].namespace, &lan.pods[3].namespace]) {
        for target in [at_server, at_client, through_service, link_local] {
            assert!(server.connect(&lan, from, target).is_none(), "{target}");
        }
    }
    program(&lan, 0, &[0]);
    assert!(server.mount(&lan, &mounts, 0).is_some() && server.mount(&lan, &mounts, 1).is_none());
}

#[test]
fn open_connection_is_cut_with_its_client_or_its_server() {
    let lan = Lan::new();
    let server = Server::start(&lan, 0);
    let mounts = create_mounts(&lan);
    program(&lan, 0, &[0, 1]);
    let delivers = |[client, accepted]: &mut [TcpStream; 2]| {
        client.write_all(b"x").expect("a write");
        (0..3).for_each(|_| lan.settle());
        accepted.set_nonblocking(true).expect("without waiting");
        accepted.read(&mut [0]).is_ok()
    };
    let [mut local, mut remote] =
        [0, 1].map(|node| server.mount(&lan, &mounts, node).expect("a connection"));
    assert!(delivers(&mut local) && delivers(&mut remote));
    program(&lan, 0, &[0]);
    assert!(delivers(&mut local) && !delivers(&mut remote));
    lan.nodes[0].namespace.run(|| disconnect_server(PORT)).expect("no link");
    assert!(!delivers(&mut local));
}

#[test]
fn client_of_a_silent_server_is_reset_by_the_next_one() {
    let lan = Lan::new();
    let (old, new) = (Server::start(&lan, 0), Server::start(&lan, 1));
    let mounts = create_mounts(&lan);
    program(&lan, 0, &[0, 1]);
    let connections = [0, 1].map(|node| old.mount(&lan, &mounts, node).expect("a connection"));
    lan.nodes[0].namespace.run(|| disconnect_server(PORT)).expect("no link");
    program(&lan, 1, &[0, 1]);
    for [mut client, _accepted] in connections {
        client.set_nonblocking(false).expect("waiting");
        client.set_read_timeout(Some(LIMIT)).expect("a limit");
        let answer = client.write_all(b"x").and_then(|()| client.read(&mut [0]));
        assert_eq!(answer.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
    }
    assert!(new.mount(&lan, &mounts, 0).is_some() && new.mount(&lan, &mounts, 1).is_some());
}

#[test]
fn ports_of_exports_are_closed_to_pods_only_at_the_addresses_of_nodes() {
    let lan = Lan::new();
    let (pod, other) = (&lan.pods[0], &lan.pods[3]);
    let to_node =
        |port| connects(&lan, &pod.namespace, &lan.nodes[1].namespace, (address(1), port).into());
    let ports = [FIRST_PORT - 1, FIRST_PORT, LAST_PORT, LAST_PORT + 1];
    assert_eq!(ports.map(to_node), [true, false, false, true]);
    let at_pod: (IpAddr, u16) = (other.addresses[0], PORT);
    assert!(connects(&lan, &pod.namespace, &other.namespace, at_pod.into()));
}
