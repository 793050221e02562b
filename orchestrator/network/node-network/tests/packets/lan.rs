//! Test network: two nodes with three pods each, and an external host with routes to all of them.
//!
//! ```text
//! external 192.0.2.2 ── 192.0.2.1 n0 10.77.0.1 ── 10.77.0.2 n1
//! ```
//!
//! Pods use `10.244.<node>.2` to `.4`. Each address has a derived IPv6 address.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Instant;

use podium_dataplane::network_policy::{self, DropReason, NetworkRanges, PolicyFilter};
use podium_dataplane::overlay::OverlayMode;
use podium_dataplane::{
    Dataplane, DataplaneConfig, FamilyConfig, NODE_LINK, PodLink, dns_source_address, link_name,
    node_address,
};
use podium_link::Cidr;
use podium_link::netlink::Netlink;
use podium_network_policy::pod_roster::{self, PodRoster, ReferencedFields, RosterPod};
use podium_network_policy::{Identity, Labels, Policy};
use podium_network_policy_rules::{ByName, Cluster, CompiledRules, Compiler};
use serde_json::{Value, json};

use crate::model::{self, NAMESPACES};
use crate::namespace::{LIMIT, Namespace, route_packets};

pub(crate) const GATEWAY_USER: u32 = 65_480;
pub(crate) const DNS_USER: u32 = 65_481;
pub(crate) const DNS: [u8; 4] = [10, 96, 0, 10];
pub(crate) const EXTERNAL_HOST: [u8; 4] = [192, 0, 2, 2];
/// The first node's address on the link to the external host.
pub(crate) const NODE_EXTERNAL_IP: [u8; 4] = [192, 0, 2, 1];
pub(crate) const API_PORT: u16 = 6443;

/// Returns an IPv4 address and its derived IPv6 address.
pub(crate) fn both(ipv4: [u8; 4]) -> [IpAddr; 2] {
    [
        ipv4.into(),
        Ipv6Addr::from_bits((0xfd00 << 112) | u128::from(u32::from_be_bytes(ipv4))).into(),
    ]
}

fn ranges(ipv4: [u8; 4], prefix_length: u8) -> [Cidr; 2] {
    let [ipv4, ipv6] = both(ipv4);
    [Cidr::new(ipv4, prefix_length), Cidr::new(ipv6, 96 + prefix_length)]
}

pub(crate) fn machine(node: u8) -> [u8; 4] {
    [10, 77, 0, node + 1]
}

pub(crate) struct Pod {
    pub(crate) namespace: Namespace,
    pub(crate) addresses: [IpAddr; 2],
    pub(crate) object: Value,
    node: usize,
}

impl Pod {
    fn uid(&self) -> &str {
        self.object["metadata"]["uid"].as_str().expect("a uid")
    }
}

pub(crate) struct Node {
    pub(crate) namespace: Namespace,
    pub(crate) dataplane: Dataplane,
    pub(crate) surroundings: NetworkRanges,
    filter: PolicyFilter,
    compiler: Compiler,
}

impl Node {
    fn new(number: u8) -> Self {
        let namespace = router();
        let (node_pods, cluster_pods) =
            (ranges([10, 244, number, 0], 24), ranges([10, 244, 0, 0], 16));
        let services = ranges([10, 96, 0, 0], 16);
        let family = |it: usize| FamilyConfig {
            node_pods: node_pods[it],
            cluster_pods: cluster_pods[it],
            services: services[it],
            dns: (it == 0).then_some(DNS.into()),
        };
        let (dataplane, filter) = namespace.run(|| {
            // Some test kernels lack dummy interfaces. Any interface with the right name works.
            let own = File::open("/proc/thread-self/ns/net").expect("this namespace");
            let mut netlink = Netlink::open().expect("rtnetlink");
            netlink.add_veth(NODE_LINK, "other-end", own.as_fd(), 1500).expect("the node's link");
            configure("other-end", &[]);
            let config = DataplaneConfig { families: vec![family(0), family(1)], mtu_bytes: 1500 };
            (Dataplane::open(config).expect("a data path"), PolicyFilter::open().expect("a filter"))
        });
        let surroundings = NetworkRanges {
            node_pods: node_pods.into(),
            cluster_pods: cluster_pods.into(),
            services: services.into(),
            dns: DNS.into(),
            api_port: API_PORT,
            overlay: OverlayMode::Routes,
            gateway_user: GATEWAY_USER,
        };
        Self { namespace, dataplane, surroundings, filter, compiler: Compiler::default() }
    }

    /// Drops all in-memory state, as a process restart would.
    pub(crate) fn restart(&mut self) {
        self.filter = self.namespace.run(PolicyFilter::open).expect("a filter");
        self.compiler = Compiler::default();
    }

    /// Returns whether the firewall reports a matching dropped packet.
    pub(crate) fn has_dropped(
        &self,
        from: IpAddr,
        to: IpAddr,
        port: u16,
        reason: DropReason,
    ) -> bool {
        let drops = self.namespace.run(network_policy::drops).expect("drops");
        let is_counted = drops.totals.iter().any(|(of, packets)| *of == reason && *packets > 0);
        let mut recent = drops.recent.iter().filter(|it| it.packets > 0);
        is_counted
            && recent.any(|it| {
                (it.source, it.destination, it.port, it.reason) == (from, to, port, reason)
            })
    }
}

pub(crate) struct Lan {
    pub(crate) nodes: [Node; 2],
    /// The test pods: 0 to 2 are on the first node, and 3 to 5 on the second.
    pub(crate) pods: Vec<Pod>,
    pub(crate) external_host: Namespace,
    pub(crate) namespaces: ByName<Labels>,
    pub(crate) policies: Vec<Value>,
    pub(crate) gateway_ports: ByName<Vec<podium_network_policy::GatewayPort>>,
    rosters: ByName<PodRoster>,
}

impl Lan {
    /// Creates the network with no policies and with all pods known to the firewalls.
    pub(crate) fn new() -> Self {
        // Pin to one CPU so that packets are delivered in order (see `settle`). Threads inherit the affinity.
        let mut processors = rustix::thread::CpuSet::new();
        processors.set(rustix::thread::sched_getcpu());
        rustix::thread::sched_setaffinity(None, &processors).expect("one processor");
        let (nodes, external_host) = ([Node::new(0), Node::new(1)], router());
        let first = &nodes[0].namespace;
        cable("lan", (first, machine(0)), (&nodes[1].namespace, machine(1)));
        cable("door", (first, NODE_EXTERNAL_IP), (&external_host, EXTERNAL_HOST));
        let everything = [IpAddr::from([0; 4]), IpAddr::from([0; 16])].map(|it| Cidr::new(it, 0));
        route(first, "lan", ranges([10, 244, 1, 0], 24), machine(1));
        route(first, "door", everything, EXTERNAL_HOST);
        route(&nodes[1].namespace, "lan", ranges([10, 244, 0, 0], 24), machine(0));
        route(&nodes[1].namespace, "lan", everything, machine(0));
        route(&external_host, "door", everything, NODE_EXTERNAL_IP);
        let named = |name: &str| {
            (
                name.into(),
                Arc::new(Labels::from([("kubernetes.io/metadata.name".into(), name.into())])),
            )
        };
        let namespaces = NAMESPACES.into_iter().chain(["kube-system"]).map(named).collect();
        let mut lan = Self {
            nodes,
            pods: Vec::new(),
            external_host,
            namespaces,
            policies: Vec::new(),
            gateway_ports: ByName::new(),
            rosters: ByName::new(),
        };
        for number in 0..6 {
            let pod = lan.start(number, &format!("pod{number}"));
            lan.pods.push(pod);
        }
        lan.program();
        lan.settle();
        lan
    }

    /// Connects a pod with the addresses for this index, without updating the firewalls.
    pub(crate) fn start(&mut self, number: usize, uid: &str) -> Pod {
        let (node, namespace) = (number / 3, Namespace::new());
        let addresses = both([10, 244, node as u8, 2 + number as u8 % 3]);
        let object = json!({
            "metadata": {"uid": uid, "namespace": model::namespace_of(number), "labels": {"name": uid}},
            "spec": {"containers": [{"ports": model::ports_of(number)}]},
        });
        let name = link_name(uid);
        let link = PodLink { name: &name, namespace: namespace.as_fd(), addresses: &addresses };
        let Node { namespace: home, dataplane, .. } = &mut self.nodes[node];
        home.run(|| dataplane.attach_pod(&link)).expect("attach");
        addresses.into_iter().for_each(|address| self.await_address(&namespace, address));
        Pod { namespace, addresses, object, node }
    }

    /// Disconnects a pod without updating the firewalls.
    pub(crate) fn stop(&mut self, number: usize) {
        let pod = &self.pods[number];
        let Node { namespace, dataplane, .. } = &mut self.nodes[pod.node];
        namespace
            .run(|| dataplane.detach_pod(&link_name(pod.uid()), &pod.addresses))
            .expect("detach");
    }

    /// Replaces all policies with a single policy in the namespace `one`.
    pub(crate) fn enforce(&mut self, spec: &Value) {
        self.policies =
            vec![json!({"metadata": {"namespace": "one", "name": "only"}, "spec": spec})];
        self.program();
    }

    /// Computes each node's list of pod identities (PodRoster) as the leader would, then programs the nodes' firewalls.
    pub(crate) fn program(&mut self) -> [CompiledRules; 2] {
        let typed: Vec<_> = self
            .policies
            .iter()
            .map(|it| serde_json::from_value(it.clone()).expect("a policy"))
            .collect();
        let asked = ReferencedFields::by(typed.iter());
        for (number, node) in self.nodes.iter().enumerate() {
            let listed = |pod: &Pod| {
                let whole = Identity::from_pod(&pod.object);
                let identity =
                    asked.identity(&whole.namespace, &whole.labels, whole.ports.iter().cloned());
                (identity, RosterPod { uid: pod.uid().to_owned(), addresses: pod.addresses.into() })
            };
            let ranges: Vec<_> = node.surroundings.node_pods.iter().map(Cidr::to_string).collect();
            let identities = pod_roster::identities(
                &ranges,
                self.pods.iter().filter(|it| it.node == number).map(listed),
            );
            let roster: PodRoster =
                serde_json::from_value(json!({"identities": identities})).expect("a roster");
            let known = self.rosters.entry(format!("n{number}").into()).or_default();
            if **known != roster {
                *known = Arc::new(roster);
            }
        }
        self.program_nodes()
    }

    /// Programs the nodes' firewalls without updating the PodRosters (lists of pod identities).
    pub(crate) fn program_nodes(&mut self) -> [CompiledRules; 2] {
        let policies = self.policies.iter().map(Policy::parse);
        let policies = policies
            .map(|it| (format!("{}/{}", it.namespace, it.name).into(), Arc::new(it)))
            .collect();
        let machines = Arc::new(
            [machine(0), machine(1), NODE_EXTERNAL_IP]
                .into_iter()
                .flat_map(both)
                .collect::<BTreeSet<_>>(),
        );
        let api = [machine(1).into()];
        let cluster = Cluster {
            policies: &policies,
            namespaces: &self.namespaces,
            rosters: &self.rosters,
            machines: &machines,
            api: &api,
            gateway_ports: &self.gateway_ports,
            api_port: API_PORT,
        };
        [0, 1].map(|number| {
            let node = &mut self.nodes[number];
            let pod = |pod: &Pod| podium_network_policy_rules::Pod {
                link: link_name(pod.uid()),
                addresses: pod.addresses.into(),
                identity: Some(Arc::new(Identity::from_pod(&pod.object))),
            };
            let pods: Vec<_> = self.pods.iter().filter(|it| it.node == number).map(pod).collect();
            let addresses: Vec<_> =
                node.surroundings.node_pods.iter().copied().map(node_address).collect();
            let dns_sources: Vec<_> =
                node.surroundings.node_pods.iter().copied().map(dns_source_address).collect();
            let own = podium_network_policy_rules::Node {
                name: &format!("n{number}"),
                addresses: &addresses,
                dns_sources: &dns_sources,
                dns: DNS.into(),
                pods: &pods,
            };
            let compiled = node.compiler.compile(cluster, own);
            node.filter.apply(&node.surroundings, &compiled.rules).expect("the kernel takes it");
            compiled
        })
    }

    /// Waits until all earlier packets are delivered or dropped, by sending unfiltered packets on a round trip over the
    /// longest path.
    pub(crate) fn settle(&self) {
        let (near, far) = (listen(&self.external_host, 0), listen(&self.nodes[1].namespace, 0));
        let port = far.local_addr().expect("its port").port();
        for address in both(machine(1)) {
            send(&near, address, port);
            let (_, from) = far.recv_from(&mut [0]).expect("a packet across the first node");
            far.send_to(&[0], from).expect("send");
            near.recv(&mut [0]).expect("its answer");
        }
    }

    /// Adds an address to the external host.
    pub(crate) fn add_external_address(&self, address: IpAddr) {
        self.external_host.run(|| configure("door", &[Cidr::new(address, 128)]));
        self.await_address(&self.external_host, address);
    }

    /// Waits until a newly assigned address is reachable. The kernel activates IPv6 addresses asynchronously.
    fn await_address(&self, of: &Namespace, address: IpAddr) {
        let began = Instant::now();
        while !self.passes(of, of, address, 7) {
            assert!(began.elapsed() < LIMIT, "{address} is not in use");
        }
    }

    /// Returns whether a datagram is delivered.
    pub(crate) fn passes(
        &self,
        from: &Namespace,
        to: &Namespace,
        address: IpAddr,
        port: u16,
    ) -> bool {
        let server = listen(to, listening_port((address, port).into()));
        send(&listen(from, 0), address, port);
        !self.arrived(&server).is_empty()
    }

    /// Waits for packets in flight, then returns the source addresses that the socket received from.
    pub(crate) fn arrived(&self, socket: &UdpSocket) -> Vec<IpAddr> {
        self.settle();
        senders(socket)
    }
}

/// Binds a dual-stack UDP socket.
pub(crate) fn listen(at: &Namespace, port: u16) -> UdpSocket {
    let socket = at.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))).expect("bind");
    socket.set_read_timeout(Some(LIMIT)).expect("a limit");
    socket
}

pub(crate) fn send(socket: &UdpSocket, address: IpAddr, port: u16) {
    socket.send_to(&[0], (address, port)).expect("send");
}

/// Returns the source addresses of the queued datagrams.
pub(crate) fn senders(socket: &UdpSocket) -> Vec<IpAddr> {
    socket.set_nonblocking(true).expect("without waiting");
    let next = || match socket.recv_from(&mut [0]) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => None,
        received => Some(received.expect("a datagram").1.ip().to_canonical()),
    };
    std::iter::from_fn(next).collect()
}

fn router() -> Namespace {
    let namespace = Namespace::new();
    namespace.run(|| {
        route_packets();
        for (name, value) in [("all/forwarding", "1"), ("default/accept_dad", "0")] {
            std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}"), value).expect(name);
        }
    });
    namespace
}

/// Brings up an interface in the calling thread's network namespace and adds addresses to it.
pub(crate) fn configure(link: &str, addresses: &[Cidr]) {
    let mut netlink = Netlink::open().expect("rtnetlink");
    let index = netlink.link(link).expect("links").expect(link).index;
    netlink.set_up(index, true).expect("up");
    addresses.iter().for_each(|it| netlink.add_address(index, *it).expect("an address"));
}

fn cable(name: &str, one: (&Namespace, [u8; 4]), other: (&Namespace, [u8; 4])) {
    one.0
        .run(|| Netlink::open().expect("rtnetlink").add_veth(name, name, other.0.as_fd(), 1500))
        .expect("a cable");
    for (namespace, address) in [one, other] {
        namespace.run(|| configure(name, &ranges(address, 24)));
    }
}

fn route(at: &Namespace, link: &str, destinations: [Cidr; 2], gateway: [u8; 4]) {
    for (destination, gateway) in destinations.into_iter().zip(both(gateway)) {
        at.route(destination, link, gateway);
    }
}

/// The port that a server binds to receive the traffic for this address.
pub(crate) fn listening_port(address: std::net::SocketAddr) -> u16 {
    if address == (DNS, 53).into() { podium_dataplane::DNS_LISTEN_PORT } else { address.port() }
}
