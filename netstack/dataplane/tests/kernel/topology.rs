//! Test topology with two dual-stack nodes and an external host.
//!
//! ```text
//!  outside 192.0.2.9 ── 192.0.2.1 near 198.18.0.1 ── 198.18.0.2 far
//!                                  └ pods 10.244.0.2 …           └ pod 10.244.1.2
//! ```
//!
//! Each IPv6 address is `fd00::` followed by the four bytes of the IPv4 address.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use podium_dataplane::{
    Dataplane, DataplaneConfig, Endpoint, Family, FamilyConfig, NODE_LINK, PodLink, Protocol,
    ServiceAddress, ServiceRow,
};
use podium_link::Cidr;
use podium_link::netlink::Netlink;

use crate::namespace::{LIMIT, Namespace, route_packets, write_setting};

pub(crate) const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
pub(crate) const OUTSIDE: [u8; 4] = [192, 0, 2, 9];
pub(crate) const NODE: [u8; 4] = [192, 0, 2, 1];
/// The first test node's own address in its pod CIDR.
pub(crate) const NODE_POD_ADDRESS: [u8; 4] = [10, 244, 0, 1];
pub(crate) const FAR_POD: [u8; 4] = [10, 244, 1, 2];
pub(crate) const CLUSTER_IP: [u8; 4] = [10, 96, 0, 50];
pub(crate) const BALANCER: [u8; 4] = [203, 0, 113, 1];
/// The port on which each pod replies with its number, or `far` for the remote pod.
pub(crate) const PORT: u16 = 8080;
const NAMES: [&str; 11] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10"];

pub(crate) fn at(family: Family, bytes: [u8; 4]) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from(bytes).into(),
        Family::V6 => {
            Ipv6Addr::from_bits((0xfd << 120) | u128::from(u32::from_be_bytes(bytes))).into()
        }
    }
}

pub(crate) fn range(family: Family, bytes: [u8; 4], length: u8) -> Cidr {
    Cidr::new(at(family, bytes), length + if family == Family::V6 { 96 } else { 0 })
}

/// The address of the pod with this number on the first test node (`near`).
pub(crate) fn pod(number: u8) -> [u8; 4] {
    [10, 244, 0, 2 + number]
}

pub(crate) fn tcp(family: Family, address: [u8; 4], port: u16) -> ServiceAddress {
    ServiceAddress { address: at(family, address), protocol: Protocol::Tcp, port }
}

pub(crate) fn row(family: Family, pods: &[[u8; 4]]) -> ServiceRow {
    pods.iter().map(|pod| Endpoint { address: at(family, *pod), port: PORT }).collect()
}

pub(crate) fn config(family: Family, part: u8) -> FamilyConfig {
    FamilyConfig {
        node_pods: range(family, [10, 244, part, 0], 24),
        cluster_pods: range(family, [10, 244, 0, 0], 16),
        services: range(family, [10, 96, 0, 0], 16),
        dns: None,
    }
}

/// Returns whether a connection attempt is silently dropped. The kernel accepts or rejects before `connect` returns.
pub(crate) fn is_dropped(client: &Namespace, to: ServiceAddress) -> bool {
    let connect = || {
        TcpStream::connect_timeout(
            &SocketAddr::new(to.address, to.port),
            Duration::from_millis(200),
        )
    };
    client.run(connect).is_err_and(|error| error.kind() == ErrorKind::TimedOut)
}

pub(crate) struct Topology {
    pub(crate) outside: Namespace,
    pub(crate) near: Namespace,
    pub(crate) pods: Vec<Namespace>,
    pub(crate) far_pod: Namespace,
    /// The dataplane of the first test node (`near`).
    pub(crate) dataplane: Dataplane,
    _far: Namespace,
}

impl Topology {
    pub(crate) fn new(count: u8) -> Self {
        let (outside, near, far) = (Namespace::new(), Namespace::new(), Namespace::new());
        let (mut dataplane, mut far_dataplane) = (open(&near, 0), open(&far, 1));
        cable("lan", [(&near, NODE), (&outside, OUTSIDE)]);
        cable("between", [(&near, [198, 18, 0, 1]), (&far, [198, 18, 0, 2])]);
        route(&outside, None, ("lan", NODE));
        route(&near, None, ("lan", OUTSIDE));
        route(&near, Some([10, 244, 1, 0]), ("between", [198, 18, 0, 2]));
        route(&far, None, ("between", [198, 18, 0, 1]));
        route(&far, Some([10, 244, 0, 0]), ("between", [198, 18, 0, 1]));
        let nodes = FAMILIES.map(|family| at(family, NODE)).into();
        far_dataplane.apply_nodes(&nodes).expect("the nodes' addresses");
        let far_pod = attach(&far, &mut far_dataplane, FAR_POD, "far");
        let pods = (0..count)
            .zip(NAMES)
            .map(|(number, name)| attach(&near, &mut dataplane, pod(number), name))
            .collect();
        Self { outside, near, pods, far_pod, dataplane, _far: far }
    }

    /// Reopens the first node's dataplane, as a restart of the node daemon does.
    pub(crate) fn restart(&mut self) {
        self.dataplane = open(&self.near, 0);
    }

    /// Detaches a pod of the first node.
    pub(crate) fn stop(&mut self, number: u8) {
        let link = format!("veth{number}");
        let addresses = FAMILIES.map(|family| at(family, pod(number)));
        self.near.run(|| self.dataplane.detach_pod(&link, &addresses)).expect("detach");
    }

    /// Attaches a new pod with the addresses of one that was detached.
    pub(crate) fn start(&mut self, number: u8) {
        let index = usize::from(number);
        self.pods[index] = attach(&self.near, &mut self.dataplane, pod(number), NAMES[index]);
    }

    pub(crate) fn serve(&mut self, service: ServiceAddress, row: ServiceRow) {
        self.dataplane.change_services([(service, Some(row))].into()).expect("a row");
    }
}

fn open(node: &Namespace, part: u8) -> Dataplane {
    node.run(|| {
        // Some test kernels lack dummy interfaces; any interface of the right name works.
        let own = File::open("/proc/thread-self/ns/net").expect("this namespace");
        let mut netlink = Netlink::open().expect("rtnetlink");
        netlink.add_veth(NODE_LINK, "other-end", own.as_fd(), 1500).expect("the node's link");
        route_packets();
        stall_dad();
        let families = FAMILIES.map(|family| config(family, part)).into();
        Dataplane::open(DataplaneConfig { families, mtu_bytes: 1500 }).expect("a data path")
    })
}

/// Makes IPv6 duplicate address detection outlast the test, to expose code that depends on it.
fn stall_dad() {
    write_setting("ipv6/conf/default/dad_transmits", "200");
}

/// Waits until this namespace accepts packets for its new IPv6 address. Even without duplicate address detection, the
/// kernel adds the local route from a work queue, and drops the packets that arrive earlier.
fn wait_for_local_route(address: [u8; 4]) {
    const RTF_LOCAL: u32 = 0x8000_0000;
    let IpAddr::V6(address) = at(Family::V6, address) else { unreachable!() };
    let destination = format!("{:032x}", address.to_bits());
    let is_local_route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let flags = u32::from_str_radix(fields[8], 16).expect("flags");
        fields[0] == destination && flags & RTF_LOCAL != 0
    };
    let read_routes =
        || std::fs::read_to_string("/proc/thread-self/net/ipv6_route").expect("routes");
    let began = Instant::now();
    while !read_routes().lines().any(is_local_route) {
        assert!(began.elapsed() < LIMIT, "{address} has no local route");
        std::thread::yield_now();
    }
}

fn attach(
    node: &Namespace,
    dataplane: &mut Dataplane,
    address: [u8; 4],
    name: &'static str,
) -> Namespace {
    let pod = Namespace::new();
    pod.run(stall_dad);
    let (link, addresses) = (format!("veth{name}"), FAMILIES.map(|family| at(family, address)));
    let link = PodLink { name: &link, namespace: pod.as_fd(), addresses: &addresses };
    node.run(|| dataplane.attach_pod(&link)).expect("attach");
    pod.run(|| wait_for_local_route(address));
    pod.serve(PORT, name);
    pod
}

fn cable(name: &str, ends: [(&Namespace, [u8; 4]); 2]) {
    let made = ends[0].0.run(|| Netlink::open()?.add_veth(name, name, ends[1].0.as_fd(), 1500));
    made.expect("a cable");
    for (machine, address) in ends {
        machine.run(|| {
            write_setting(&format!("ipv6/conf/{name}/accept_dad"), "0");
            let mut netlink = Netlink::open().expect("rtnetlink");
            let link = netlink.link(name).expect("links").expect("the cable's end").index;
            netlink.set_up(link, true).expect("up");
            for family in FAMILIES {
                netlink.add_address(link, range(family, address, 24)).expect("an address");
            }
            wait_for_local_route(address);
        });
    }
}

/// Adds a route to a network of 256 addresses, or a default route.
fn route(machine: &Namespace, network: Option<[u8; 4]>, (link, gateway): (&str, [u8; 4])) {
    for family in FAMILIES {
        let gateway = at(family, gateway);
        let destination =
            network.map_or(Cidr::new(gateway, 0).network(), |network| range(family, network, 24));
        machine.route(destination, link, gateway);
    }
}
