//! The pod network overlay between nodes: WireGuard, VXLAN or direct routes, like flannel's backends.
//!
//! ```text
//!  pod ─ veth ─ routing ─ 10.244.1.0/24 dev podium-wg, src <the node's own pod address> ─ tunnel ─ uplink ─ the other node
//! ```
//!
//! [`Overlay::apply`] is level-triggered: it reads the kernel's state, has [`plan`] compute the difference, and applies
//! each step, continuing after failures. Tunnels stay up while the node daemon restarts. The caller supplies the peers.
//!
//! This module owns the interfaces [`WIREGUARD_LINK`] and [`VXLAN_LINK`] with all their state, and the gateway routes
//! to pod CIDRs whose preferred source is the node's own pod address. That address must already be assigned
//! ([`crate::Dataplane::open`]).
//!
//! Pods reach other machines' own addresses through the tunnel too, because the underlay may drop their source
//! addresses, and masquerading would make them pass for their machine. A routing rule for the local pod CIDR selects
//! the table with those routes, so the machine's own packets, including the tunnel's, do not use them.
//!
//! Each IPv6 pod CIDR is derived from an IPv4 one with [`Cidr::embed_ipv4`] and uses the same tunnel. The underlay may
//! use either IP family.
//!
//! Specifications: the WireGuard protocol (its data message adds 32 bytes to UDP and IP), RFC 7348 (VXLAN).

mod desired_state;
mod key;
mod plan;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use podium_link::Cidr;
use podium_link::netlink::{Link, NeighbourTable, Netlink, NetlinkError, Route, SourceRule, Vxlan};

pub use key::{KeyError, PrivateKey, PublicKey};
pub use wireguard::WireGuardError;

use crate::overlay::desired_state::{LocalEndpoint, hardware_address};
use crate::overlay::plan::{Step, Tables, plan};
use crate::overlay::wireguard::WireGuard;

pub const WIREGUARD_LINK: &str = "podium-wg";
pub const VXLAN_LINK: &str = "podium-vx";
/// The UDP port of the WireGuard overlay. WireGuard has no registered port; this is the one that its documentation
/// uses.
pub const WIREGUARD_PORT: u16 = 51820;
/// The UDP port of VXLAN (RFC 7348, section 5).
pub const VXLAN_PORT: u16 = 4789;
/// The VXLAN network identifier (VNI). One suffices, because pod addresses are unique.
const VXLAN_ID: u32 = 1;
/// The routing table for pods' packets to other machines, and the priority of its rule. Common add-ons use neither
/// number.
const MACHINES_TABLE: u8 = 244;
const MACHINES_RULE_PRIORITY: u32 = 24_400;
/// The packet mark bit that keeps a pod's packet out of that table.
pub(crate) const UNDERLAY_MARK: u32 = 0x1000;
/// The minimum MTU for IPv6 (RFC 8200, section 5).
const MIN_IPV6_MTU_BYTES: u32 = 1280;

/// The encapsulation of pod traffic between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OverlayMode {
    /// Encrypted WireGuard tunnels, with this node's private key.
    WireGuard(PrivateKey),
    /// Unencrypted UDP encapsulation.
    Vxlan,
    /// No encapsulation. All nodes must share a layer 2 network that permits pod addresses.
    Routes,
}

impl OverlayMode {
    /// The tunnel's UDP port; `None` for direct routes.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::WireGuard(_) => Some(WIREGUARD_PORT),
            Self::Vxlan => Some(VXLAN_PORT),
            Self::Routes => None,
        }
    }

    /// The encapsulation overhead on an underlay of this address's IP family.
    #[must_use]
    pub fn overhead_bytes(&self, underlay: IpAddr) -> u32 {
        // 20 or 40 for IP, 8 for UDP; WireGuard's header and tag are 32, VXLAN's header and the inner Ethernet header
        // 22.
        let ip = if underlay.is_ipv4() { 20 } else { 40 };
        match self {
            Self::WireGuard(_) => ip + 8 + 32,
            Self::Vxlan => ip + 8 + 22,
            Self::Routes => 0,
        }
    }

    pub(crate) fn link(&self) -> Option<&'static str> {
        match self {
            Self::WireGuard(_) => Some(WIREGUARD_LINK),
            Self::Vxlan => Some(VXLAN_LINK),
            Self::Routes => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayConfig {
    /// The encapsulation of pod traffic, which must be the same on all nodes.
    pub mode: OverlayMode,
    /// This node's IPv4 pod CIDR. Its first host address belongs to the node.
    pub node_pods: Cidr,
    /// The IPv4 cluster CIDR.
    pub cluster_pods: Cidr,
}

/// A remote node of the overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayPeer {
    /// The peer's WireGuard key. WireGuard mode skips a peer without one.
    pub public_key: Option<PublicKey>,
    /// The peer's tunnel endpoint. Only WireGuard uses the port.
    pub endpoint: SocketAddr,
    /// The peer's host addresses, from which traffic to pods is accepted, and to which pods' traffic is tunnelled.
    pub addresses: BTreeSet<IpAddr>,
    /// The peer's IPv4 pod CIDRs. The first host address of the first CIDR belongs to the node.
    pub pods: Vec<Cidr>,
    /// Whether the peer is behind NAT, so that the source of its packets overrides `endpoint`. WireGuard only.
    pub roams: bool,
}

/// Properties of the network between the nodes (the underlay) that cannot be read from the local interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Underlay {
    /// The smallest path MTU between machines, if one was discovered.
    pub limit_bytes: Option<u32>,
    /// Whether this machine is behind NAT and must send keepalives.
    pub behind_nat: bool,
}

/// The result of [`Overlay::apply`].
#[derive(Debug, Default)]
pub struct ApplyResult {
    /// The overlay's MTU, which pod interfaces must not exceed.
    pub mtu_bytes: u32,
    /// The number of changes made.
    pub changed: usize,
    /// The failed steps, which the next call retries.
    pub errors: Vec<OverlayError>,
}

/// A failure to read or program the overlay.
#[derive(Debug, thiserror::Error)]
pub enum OverlayError {
    #[error("{0} is not an IPv4 network")]
    Family(Cidr),
    #[error("no link has this machine's address {0}")]
    NoUplink(IpAddr),
    /// Direct routes and VXLAN require the peer to have an address of the matching IP family.
    #[error("cannot route {pods}: node {node} has no address of the required IP family")]
    NoRoute {
        node: String,
        /// The pod CIDR that cannot be routed.
        pods: Cidr,
    },
    #[error("cannot program the overlay's links and routes")]
    Route(#[from] NetlinkError),
    #[error("cannot program WireGuard")]
    WireGuard(#[from] WireGuardError),
}

/// A handle that programs the overlay in the network namespace in which it was opened. Calls block briefly.
#[derive(Debug)]
pub struct Overlay {
    config: OverlayConfig,
    node: Ipv4Addr,
    /// The IPv6 cluster CIDR, once IPv6 is enabled.
    ipv6: Option<Cidr>,
    underlay: Underlay,
    netlink: Netlink,
    /// The WireGuard netlink client. It is opened after the interface is created, because that loads the kernel module.
    wireguard: Option<WireGuard>,
    /// The endpoints last configured. An endpoint that has roamed since then is left unchanged.
    configured_endpoints: BTreeMap<PublicKey, SocketAddr>,
}

impl Overlay {
    /// Opens the netlink socket without changing kernel state. Fails if the configured CIDRs are not IPv4.
    pub fn open(config: OverlayConfig) -> Result<Self, OverlayError> {
        let node = first_host(config.node_pods).ok_or(OverlayError::Family(config.node_pods))?;
        Ok(Self {
            config,
            node,
            ipv6: None,
            underlay: Underlay::default(),
            netlink: Netlink::open()?,
            wireguard: None,
            configured_endpoints: BTreeMap::new(),
        })
    }

    /// Enables IPv6 with the cluster CIDR `cluster_pods` at the next [`Overlay::apply`]. The node's own IPv6 pod
    /// address must be assigned by then.
    pub fn add_ipv6(&mut self, cluster_pods: Cidr) {
        self.ipv6 = Some(cluster_pods);
    }

    /// Whether pod traffic between nodes is encapsulated.
    #[must_use]
    pub fn is_tunnel(&self) -> bool {
        self.config.mode.link().is_some()
    }

    /// Sets the IPv4 cluster CIDR for the next [`Overlay::apply`].
    pub fn set_network(&mut self, cluster_pods: Cidr) {
        self.config.cluster_pods = cluster_pods;
    }

    /// Sets the underlay properties for the next [`Overlay::apply`].
    pub fn set_underlay(&mut self, underlay: Underlay) {
        self.underlay = underlay;
    }

    /// Reconciles the tunnels and routes from this machine's address `machine_address` to `peers`.
    ///
    /// # Errors
    /// No interface has the address, or the overlay interface cannot be created or read. A failure for one peer does
    /// not affect others and is reported in [`ApplyResult::errors`].
    pub fn apply(
        &mut self,
        machine_address: IpAddr,
        peers: &BTreeMap<String, OverlayPeer>,
    ) -> Result<ApplyResult, OverlayError> {
        let uplink = self
            .netlink
            .link_with(machine_address)?
            .ok_or(OverlayError::NoUplink(machine_address))?;
        let mtu_bytes = self.mtu_bytes(&uplink, machine_address, peers);
        let mut applied = ApplyResult { mtu_bytes, ..ApplyResult::default() };
        self.remove_other_modes(&mut applied)?;
        let device = self.ensure_device(machine_address, &mut applied)?;
        let link = device.as_ref().map_or(uplink.index, |device| device.index);
        let local = LocalEndpoint {
            mode: &self.config.mode,
            link,
            machine_address,
            node: self.node,
            ipv6: self.ipv6,
            behind_nat: self.underlay.behind_nat,
        };
        let desired = local.desired_tables(peers, &mut applied.errors);
        let mut actual = self.observe(device.as_ref())?;
        self.keep_roamed_endpoints(peers, &mut actual);
        for step in plan(&desired, &actual) {
            match self.apply_step(link, &step) {
                Ok(()) => applied.changed += 1,
                Err(error) => applied.errors.push(error),
            }
        }
        if device.is_some()
            && let Err(error) = self.add_rules()
        {
            applied.errors.push(error);
        }
        self.configured_endpoints.retain(|key, _| desired.tunnels.contains_key(key));
        Ok(applied)
    }

    /// Makes packets from the local pod CIDRs try the routes to other machines first.
    fn add_rules(&mut self) -> Result<(), OverlayError> {
        let ipv4 = self.config.node_pods;
        let ipv6 = self.ipv6.and_then(|cluster_pods| cluster_pods.embed_ipv4(ipv4));
        for sources in std::iter::once(ipv4).chain(ipv6) {
            self.netlink.add_rule(&SourceRule {
                priority: MACHINES_RULE_PRIORITY,
                sources,
                unless_marked: UNDERLAY_MARK,
                table: MACHINES_TABLE,
            })?;
        }
        Ok(())
    }

    /// Returns the overlay's MTU: that of the underlay, less the largest encapsulation overhead towards any peer.
    fn mtu_bytes(
        &self,
        uplink: &Link,
        machine_address: IpAddr,
        peers: &BTreeMap<String, OverlayPeer>,
    ) -> u32 {
        let endpoints = peers.values().map(|peer| peer.endpoint.ip());
        let overhead_to = |address| self.config.mode.overhead_bytes(address);
        let overhead = endpoints.map(overhead_to).fold(overhead_to(machine_address), u32::max);
        let underlay_mtu =
            self.underlay.limit_bytes.map_or(uplink.mtu, |limit| limit.min(uplink.mtu));
        // Oversized packets are then fragmented in the underlay.
        let minimum = if self.ipv6.is_some() { MIN_IPV6_MTU_BYTES } else { 0 };
        underlay_mtu.saturating_sub(overhead).max(minimum)
    }

    /// Accepts an endpoint that WireGuard has learned, unless the peer has since published a different one.
    fn keep_roamed_endpoints(&self, peers: &BTreeMap<String, OverlayPeer>, actual: &mut Tables) {
        for peer in peers.values() {
            let Some(key) = peer.public_key else { continue };
            let Some(tunnel) = actual.tunnels.get_mut(&key) else { continue };
            if peer.roams || self.configured_endpoints.get(&key) == Some(&peer.endpoint) {
                tunnel.endpoint = tunnel.endpoint.map(|_| peer.endpoint);
            }
        }
    }

    /// Removes the interfaces of other overlay modes, in case the config changed since the last start.
    fn remove_other_modes(&mut self, applied: &mut ApplyResult) -> Result<(), OverlayError> {
        for (name, kind) in [(WIREGUARD_LINK, "wireguard"), (VXLAN_LINK, "vxlan")] {
            if self.config.mode.link() == Some(name) {
                continue;
            }
            if let Some(link) = self.netlink.link(name)?.filter(|link| has_kind(link, kind)) {
                self.netlink.delete_link(link.index)?;
                applied.changed += 1;
            }
        }
        Ok(())
    }

    /// Creates or updates the overlay interface. Returns `None` for direct routes.
    fn ensure_device(
        &mut self,
        machine_address: IpAddr,
        applied: &mut ApplyResult,
    ) -> Result<Option<Link>, OverlayError> {
        let mtu = applied.mtu_bytes;
        let device = match &self.config.mode {
            OverlayMode::WireGuard(_) => self.ensure_wireguard(mtu, applied)?,
            OverlayMode::Vxlan => self.ensure_vxlan(machine_address, applied)?,
            OverlayMode::Routes => return Ok(None),
        };
        if device.mtu != mtu {
            self.netlink.set_mtu(device.index, mtu)?;
            applied.changed += 1;
        }
        if !device.up {
            self.netlink.set_up(device.index, true)?;
            applied.changed += 1;
        }
        Ok(Some(device))
    }

    fn ensure_wireguard(
        &mut self,
        mtu: u32,
        applied: &mut ApplyResult,
    ) -> Result<Link, OverlayError> {
        let device = match self.netlink.link(WIREGUARD_LINK)? {
            Some(device) => device,
            None => {
                self.netlink.add_wireguard(WIREGUARD_LINK, mtu)?;
                applied.changed += 1;
                self.find(WIREGUARD_LINK)?
            }
        };
        let OverlayMode::WireGuard(key) = &self.config.mode else { return Ok(device) };
        let wireguard = match &mut self.wireguard {
            Some(wireguard) => wireguard,
            none => none.insert(WireGuard::open()?),
        };
        if wireguard.ensure_device(device.index, key, WIREGUARD_PORT)? {
            applied.changed += 1;
        }
        Ok(device)
    }

    fn ensure_vxlan(
        &mut self,
        machine_address: IpAddr,
        applied: &mut ApplyResult,
    ) -> Result<Link, OverlayError> {
        let mac = hardware_address(self.node, machine_address);
        let mtu = applied.mtu_bytes;
        if let Some(device) = self.netlink.link(VXLAN_LINK)? {
            if device.mac == Some(mac) {
                return Ok(device);
            }
            // The pod CIDR or the underlay's IP family changed, which invalidates all state on the interface.
            self.netlink.delete_link(device.index)?;
        }
        let ipv6 = machine_address.is_ipv6();
        let vxlan = Vxlan { name: VXLAN_LINK, id: VXLAN_ID, port: VXLAN_PORT, mac, mtu, ipv6 };
        self.netlink.add_vxlan(&vxlan)?;
        applied.changed += 1;
        self.find(VXLAN_LINK)
    }

    fn find(&mut self, name: &str) -> Result<Link, OverlayError> {
        let absent = || NetlinkError::InvalidReply(format!("looking for the link {name}"));
        Ok(self.netlink.link(name)?.ok_or_else(absent)?)
    }

    /// Reads the overlay's current kernel state.
    fn observe(&mut self, device: Option<&Link>) -> Result<Tables, OverlayError> {
        let mut actual = Tables::default();
        let own_link = device.map(|device| device.index);
        let routes = self.netlink.routes()?.into_iter();
        actual.routes = routes
            .filter(|route| self.is_overlay_route(route, own_link))
            .map(|route| (route.destination, route))
            .collect();
        let Some(device) = device else { return Ok(actual) };
        let routes = self.netlink.routes_in(MACHINES_TABLE)?.into_iter();
        // A new process learns of IPv6 later than of its peers, and must not remove those routes meanwhile.
        let is_managed = |route: &Route| {
            route.link == device.index
                && (route.destination.address.is_ipv4() || self.ipv6.is_some())
        };
        actual.machine_routes =
            routes.filter(is_managed).map(|route| (route.destination, route)).collect();
        if let Some(wireguard) = &mut self.wireguard {
            actual.tunnels = wireguard.tunnels(device.index)?;
        } else {
            let neighbours = self.netlink.neighbours(device.index, NeighbourTable::Addresses)?;
            actual.neighbours = neighbours.iter().map(|entry| (entry.address, entry.mac)).collect();
            let forwarding = self.netlink.neighbours(device.index, NeighbourTable::Forwarding)?;
            actual.forwarding = forwarding.iter().map(|entry| (entry.mac, entry.address)).collect();
        }
        Ok(actual)
    }

    fn is_overlay_route(&self, route: &Route, own_link: Option<u32>) -> bool {
        let Cidr { address, prefix_length } = route.destination;
        let is_subnet_of =
            |cluster: Cidr| cluster.contains(address) && prefix_length > cluster.prefix_length;
        let to_pods = is_subnet_of(self.config.cluster_pods) || self.ipv6.is_some_and(is_subnet_of);
        let source = desired_state::source(self.node, self.ipv6, route.destination);
        let through_gateway = route.gateway.is_some() && route.preferred_source == source;
        // The kernel adds its own IPv6 routes to every interface.
        let on_own_link = own_link == Some(route.link) && (address.is_ipv4() || to_pods);
        on_own_link || (through_gateway && to_pods)
    }

    fn apply_step(&mut self, link: u32, step: &Step) -> Result<(), OverlayError> {
        match step {
            Step::SetTunnel { key, endpoint, allowed, replace } => {
                let Some(wireguard) = &mut self.wireguard else { return Ok(()) };
                wireguard.set_tunnel(link, *key, *endpoint, allowed, *replace)?;
                if let Some(endpoint) = endpoint {
                    self.configured_endpoints.insert(*key, *endpoint);
                }
            }
            Step::KeepAlive(key, seconds) => {
                let Some(wireguard) = &mut self.wireguard else { return Ok(()) };
                wireguard.keep_alive(link, *key, *seconds)?;
            }
            Step::RemoveTunnel(key) => {
                let Some(wireguard) = &mut self.wireguard else { return Ok(()) };
                wireguard.remove_tunnel(link, *key)?;
            }
            Step::SetNeighbour(table, neighbour) => {
                self.netlink.replace_neighbour(link, *table, neighbour)?;
            }
            Step::RemoveNeighbour(table, neighbour) => {
                self.netlink.delete_neighbour(link, *table, neighbour)?;
            }
            Step::Route(route) => self.netlink.replace_route(route)?,
            Step::Unroute(route) => self.netlink.delete_route(route)?,
            Step::RouteMachine(route) => self.netlink.replace_route_in(MACHINES_TABLE, route)?,
            Step::UnrouteMachine(route) => self.netlink.delete_route_in(MACHINES_TABLE, route)?,
        }
        Ok(())
    }
}

fn has_kind(link: &Link, kind: &str) -> bool {
    link.kind.as_deref() == Some(kind)
}

/// The first host address of a CIDR, which in a pod CIDR belongs to the node.
fn first_host(cidr: Cidr) -> Option<Ipv4Addr> {
    match cidr.network().address {
        IpAddr::V4(network) => Some(Ipv4Addr::from(u32::from(network).wrapping_add(1))),
        IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mtu_accounts_for_encapsulation_overhead() {
        let key = OverlayMode::WireGuard(PrivateKey::new([1; 32]));
        let v4 = IpAddr::from([10, 0, 0, 1]);
        let v6: IpAddr = "fd00::1".parse().expect("an address");
        assert_eq!((key.overhead_bytes(v4), key.overhead_bytes(v6)), (60, 80));
        let others = [OverlayMode::Vxlan, OverlayMode::Routes].map(|mode| mode.overhead_bytes(v4));
        assert_eq!(others, [50, 0]);
    }
}
