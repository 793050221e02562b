//! Kernel tests of a dual-stack overlay on an IPv4 or IPv6 underlay. The nodes' own pod addresses act as pods.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use podium_dataplane::overlay::{ApplyResult, Overlay, OverlayConfig, OverlayPeer, Underlay};
use podium_link::Cidr;
use podium_link::netlink::Netlink;

use crate::namespace::{LIMIT, Namespace, cidr, write_setting};
use crate::overlay::{Mode, key, modes};

/// Maps a node number to its underlay address.
type Address = fn(u8) -> Cidr;

const IPV4: Address = |number| cidr(&format!("10.77.0.{number}/24"));
const IPV6: Address = |number| cidr(&format!("fd77::{number}/64"));

struct Node {
    number: u8,
    mode: Mode,
    /// The node's underlay address in each IP family; the first carries the tunnel.
    cable: &'static [Address],
    namespace: Namespace,
    overlay: Overlay,
}

fn part(number: u8) -> Cidr {
    cidr(&format!("10.244.{number}.0/24"))
}

fn own_addresses(number: u8) -> [Cidr; 2] {
    [cidr(&format!("10.244.{number}.1/32")), cidr(&format!("fd00::af4:{number}01/128"))]
}

fn open(number: u8, mode: Mode) -> Overlay {
    let cluster_pods = cidr("10.244.0.0/16");
    let config = OverlayConfig { mode: mode.of(number), node_pods: part(number), cluster_pods };
    Overlay::open(config).expect("an overlay")
}

fn pair(mode: Mode, cable: &'static [Address]) -> [Node; 2] {
    let (one, two) = (Namespace::new(), Namespace::new());
    let connect = || Netlink::open()?.add_veth("eth0", "eth0", two.as_fd(), 1500);
    one.run(connect).expect("a cable");
    [(1, one), (2, two)].map(|(number, namespace)| {
        let overlay = namespace.run(|| {
            // While its link-local address is tentative, the link sends no neighbor solicitation for a pod's packet.
            write_setting("ipv6/conf/eth0/accept_dad", "0");
            let mut netlink = Netlink::open().expect("rtnetlink");
            let outer = cable.iter().map(|address| ("eth0", address(number)));
            for (name, address) in outer.chain(own_addresses(number).map(|own| ("lo", own))) {
                let link = netlink.link(name).expect("links").expect(name).index;
                netlink.set_up(link, true).expect("up");
                netlink.add_address(link, address).expect("an address");
            }
            open(number, mode)
        });
        Node { number, mode, cable, namespace, overlay }
    })
}

impl Node {
    fn peer(&self) -> OverlayPeer {
        let other = 3 - self.number;
        let port = self.mode.of(other).port().unwrap_or_default();
        OverlayPeer {
            public_key: Some(key(other).public()),
            endpoint: SocketAddr::new(self.cable[0](other).address, port),
            addresses: self.cable.iter().map(|address| address(other).address).collect(),
            pods: vec![part(other)],
            roams: false,
        }
    }

    fn apply_to(&mut self, peer: OverlayPeer) -> ApplyResult {
        let (own, peers) = (self.cable[0](self.number), BTreeMap::from([("other".into(), peer)]));
        let overlay = &mut self.overlay;
        let applied = self.namespace.run(|| overlay.apply(own.address, &peers)).expect("apply");
        assert!(applied.errors.is_empty(), "{:?}: {:?}", self.mode, applied.errors);
        applied
    }

    fn apply(&mut self) -> ApplyResult {
        self.apply_to(self.peer())
    }

    /// Sends a datagram to the other node's pod address and returns the source address it saw.
    fn send(&self, to: &Self, family: usize) -> IpAddr {
        let address = own_addresses(to.number)[family].address;
        let receiver = to.namespace.run(|| UdpSocket::bind((address, 0))).expect("a port");
        receiver.set_read_timeout(Some(LIMIT)).expect("a limit");
        let there = receiver.local_addr().expect("an address");
        let any = ["0.0.0.0:0", "[::]:0"][family];
        self.namespace.run(|| UdpSocket::bind(any)?.send_to(&[7; 4000], there)).expect("sent");
        let received = receiver.recv_from(&mut [0; 4000]);
        received.unwrap_or_else(|error| panic!("{:?} to {there}: {error}", self.mode)).1.ip()
    }
}

#[test]
fn ipv6_can_be_added_on_either_underlay_family() {
    let cables: [&[Address]; 2] = [&[IPV4, IPV6], &[IPV6, IPV4]];
    for (mode, cable) in modes().into_iter().flat_map(|mode| cables.map(|cable| (mode, cable))) {
        let mut nodes = pair(mode, cable);
        for node in &mut nodes {
            let overhead = mode.of(1).overhead_bytes(cable[0](1).address);
            assert_eq!(node.apply().mtu_bytes, 1500 - overhead, "{mode:?}");
            node.overlay.add_ipv6(cidr("fd00::/64"));
            assert!(node.apply().changed > 0, "{mode:?}");
            assert_eq!(node.apply().changed, 0, "{mode:?}");
        }
        for (family, own) in own_addresses(1).into_iter().enumerate() {
            assert_eq!(nodes[0].send(&nodes[1], family), own.address, "{mode:?}");
        }
    }
}

#[test]
fn path_mtu_lowers_mtu_but_not_below_ipv6_minimum() {
    let [mut node, _other] = pair(Mode::Vxlan, &[IPV4]);
    node.overlay.add_ipv6(cidr("fd00::/64"));
    for (limit_bytes, mtu) in
        [(Some(1400), 1350), (Some(1280), 1280), (Some(9000), 1450), (None, 1450)]
    {
        node.overlay.set_underlay(Underlay { limit_bytes, behind_nat: false });
        assert_eq!(node.apply().mtu_bytes, mtu);
    }
}

#[test]
fn learned_nat_endpoint_survives_restart() {
    for mode in modes().into_iter().filter(|mode| *mode == Mode::WireGuard) {
        let [mut voter, mut hidden] = pair(mode, &[IPV4]);
        let unreachable = SocketAddr::from(([192, 168, 0, 2], 51820));
        let roaming = OverlayPeer { endpoint: unreachable, roams: true, ..voter.peer() };
        voter.apply_to(roaming.clone());
        hidden.overlay.set_underlay(Underlay { limit_bytes: None, behind_nat: true });
        hidden.apply();
        assert_eq!(hidden.apply().changed, 0);
        // The node behind NAT has sent only keepalives.
        assert_eq!(voter.send(&hidden, 0), own_addresses(1)[0].address);
        voter.overlay = voter.namespace.run(|| open(1, mode));
        assert_eq!(voter.apply_to(roaming).changed, 0);
        assert_eq!(voter.send(&hidden, 0), own_addresses(1)[0].address);
    }
}
