//! Computes the tunnels, neighbour entries and routes that a node needs to reach pods on other nodes, and that its pods
//! need to reach those nodes. Does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use podium_link::Cidr;
use podium_link::netlink::Route;

use super::plan::{Tables, Tunnel};
use super::{OverlayError, OverlayMode, OverlayPeer, first_host};

/// The WireGuard keepalive interval. NAT mappings for UDP last at least 30 seconds, so one keepalive may be lost.
const KEEPALIVE_SECONDS: u16 = 14;

/// This node's end of the overlay.
pub(super) struct LocalEndpoint<'a> {
    pub(super) mode: &'a OverlayMode,
    /// The index of the overlay interface, or of the uplink for direct routes.
    pub(super) link: u32,
    /// The machine's address.
    pub(super) machine_address: IpAddr,
    /// The node's own address in its pod CIDR.
    pub(super) node: Ipv4Addr,
    /// The IPv6 cluster CIDR.
    pub(super) ipv6: Option<Cidr>,
    pub(super) behind_nat: bool,
}

impl LocalEndpoint<'_> {
    /// Computes the desired tables. Unroutable pod CIDRs are reported in `errors`.
    pub(super) fn desired_tables(
        &self,
        peers: &BTreeMap<String, OverlayPeer>,
        errors: &mut Vec<OverlayError>,
    ) -> Tables {
        let mut desired = Tables::default();
        for (name, peer) in peers {
            let ipv4 =
                peer.pods.iter().map(|cidr| cidr.network()).filter(|cidr| cidr.address.is_ipv4());
            let ipv6 = ipv4.clone().filter_map(|cidr| self.ipv6?.embed_ipv4(cidr));
            let pod_cidrs: Vec<Cidr> = ipv4.chain(ipv6).collect();
            let Some(node) = pod_cidrs.first().copied().and_then(first_host) else { continue };
            if let OverlayMode::WireGuard(_) = self.mode {
                let Some(key) = peer.public_key else { continue };
                desired.tunnels.insert(key, self.tunnel(peer, &pod_cidrs));
            }
            for pods in pod_cidrs {
                let Some(route) = self.route(peer, node, pods, &mut desired) else {
                    errors.push(OverlayError::NoRoute { node: name.clone(), pods });
                    continue;
                };
                desired.routes.insert(pods, route);
                if *self.mode != OverlayMode::Routes {
                    desired.machine_routes.extend(machine_routes(peer, route));
                }
            }
        }
        desired
    }

    fn tunnel(&self, peer: &OverlayPeer, pod_cidrs: &[Cidr]) -> Tunnel {
        let hosts = peer.addresses.iter().map(|address| Cidr::new(*address, 128));
        Tunnel {
            endpoint: Some(peer.endpoint),
            allowed: pod_cidrs.iter().copied().chain(hosts).collect(),
            keepalive_seconds: if self.behind_nat { KEEPALIVE_SECONDS } else { 0 },
        }
    }

    /// Builds the route to one pod CIDR of the peer whose pod address is `node`, and adds the entries for its gateway
    /// to `desired`. Returns `None` if the peer has no machine address of the IP family that the mode needs.
    fn route(
        &self,
        peer: &OverlayPeer,
        node: Ipv4Addr,
        pods: Cidr,
        desired: &mut Tables,
    ) -> Option<Route> {
        let underlay = peer.endpoint.ip();
        let is_ipv4 = pods.address.is_ipv4();
        let gateway = match self.mode {
            OverlayMode::WireGuard(_) => None,
            OverlayMode::Vxlan if underlay.is_ipv4() != self.machine_address.is_ipv4() => {
                return None;
            }
            OverlayMode::Vxlan => {
                let gateway = if is_ipv4 { node.into() } else { link_local(node) };
                let mac = hardware_address(node, underlay);
                desired.neighbours.insert(gateway, mac);
                desired.forwarding.insert(mac, underlay);
                Some(gateway)
            }
            OverlayMode::Routes => {
                let mut addresses = std::iter::once(underlay).chain(peer.addresses.iter().copied());
                Some(addresses.find(|address| address.is_ipv4() == is_ipv4)?)
            }
        };
        Some(Route {
            destination: pods,
            gateway,
            link: self.link,
            preferred_source: source(self.node, self.ipv6, pods),
            metric: 0,
            // The VXLAN peer's IPv4 address is not in any local subnet.
            onlink: *self.mode == OverlayMode::Vxlan && is_ipv4,
        })
    }
}

/// Routes a peer's own addresses in the same way as one of its pod CIDRs, in that CIDR's IP family.
fn machine_routes(peer: &OverlayPeer, to_pods: Route) -> impl Iterator<Item = (Cidr, Route)> {
    let is_ipv4 = to_pods.destination.address.is_ipv4();
    let addresses = peer.addresses.iter().filter(move |address| address.is_ipv4() == is_ipv4);
    addresses
        .map(|address| Cidr::host(*address))
        .map(move |destination| (destination, Route { destination, ..to_pods }))
}

/// The node's own pod address in the family of `destination`.
pub(super) fn source(node: Ipv4Addr, ipv6: Option<Cidr>, destination: Cidr) -> Option<IpAddr> {
    if destination.address.is_ipv4() {
        return Some(node.into());
    }
    Some(ipv6?.embed_ipv4(Cidr::v4(node, 32))?.address)
}

/// A synthetic IPv6 next hop for a VXLAN peer. It is assigned to no interface and only maps to a MAC address.
fn link_local(node: Ipv4Addr) -> IpAddr {
    Ipv6Addr::from_bits((0xfe80 << 112) | u128::from(node.to_bits())).into()
}

/// Derives the MAC address of a node's VXLAN interface from the locally administered bit (IEEE 802), the underlay's IP
/// family and the node's pod address.
pub(super) fn hardware_address(node: Ipv4Addr, underlay: IpAddr) -> [u8; 6] {
    let [a, b, c, d] = node.octets();
    [0x02, if underlay.is_ipv4() { 0x50 } else { 0x56 }, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overlay::PrivateKey;

    fn cidr(text: &str) -> Cidr {
        text.parse().expect(text)
    }

    /// The desired state of a dual-stack node with one IPv4-only peer.
    fn desired(mode: &OverlayMode, behind_nat: bool) -> (Tables, Vec<String>) {
        let (own, node) = (IpAddr::from([10, 77, 0, 1]), Ipv4Addr::new(10, 244, 0, 1));
        let place = LocalEndpoint {
            mode,
            link: 3,
            machine_address: own,
            node,
            ipv6: Some(cidr("fd00::/64")),
            behind_nat,
        };
        let peer = OverlayPeer {
            public_key: Some(PrivateKey::new([2; 32]).public()),
            endpoint: ([10, 77, 0, 2], 51820).into(),
            addresses: [].into(),
            pods: vec![cidr("10.244.1.0/24")],
            roams: false,
        };
        let mut errors = Vec::new();
        let tables = place.desired_tables(&[("n2".to_owned(), peer)].into(), &mut errors);
        (tables, errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn tunnel_is_dual_stack_and_sends_keepalives_behind_nat() {
        let mode = OverlayMode::WireGuard(PrivateKey::new([1; 32]));
        for (behind_nat, seconds) in [(false, 0), (true, KEEPALIVE_SECONDS)] {
            let (mut tables, errors) = desired(&mode, behind_nat);
            let (_, tunnel) = tables.tunnels.pop_first().expect("a tunnel");
            let parts = [cidr("10.244.1.0/24"), cidr("fd00::af4:100/120")];
            assert_eq!((tunnel.allowed, tunnel.keepalive_seconds), (parts.into(), seconds));
            assert_eq!(tables.routes[&parts[1]].preferred_source, "fd00::af4:1".parse().ok());
            assert_eq!(errors, Vec::<String>::new());
        }
    }

    #[test]
    fn direct_routes_need_a_peer_address_of_the_same_family() {
        let (tables, errors) = desired(&OverlayMode::Routes, false);
        assert_eq!(tables.routes.into_keys().collect::<Vec<_>>(), [cidr("10.244.1.0/24")]);
        assert_eq!(
            errors,
            ["cannot route fd00::af4:100/120: node n2 has no address of the required IP family"]
        );
    }
}
