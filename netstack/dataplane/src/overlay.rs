//! The way to other nodes' pods: WireGuard, VXLAN, or plain routes.
//!
//! ```text
//!  pod ─ veth ─ routing ─ 10.244.1.0/24 dev podium-wg, src <the node's own pod address> ─ tunnel ─ uplink ─ the other node
//! ```
//!
//! [`Overlay::apply`] is level-triggered: it reads what the kernel holds, [`plan`] says what differs, and only that is
//! changed, one step after the other, going on past a step that fails. A restarted node finds its tunnels up and leaves them
//! so. The tunnels are no truth of their own: who the peers are is the node's business.
//!
//! Ours, and so changed and removed here: the links [`WIREGUARD_LINK`] and [`VXLAN_LINK`] with all that hangs on them, and
//! routes through a gateway to a part of the cluster's pod addresses that prefer the node's own pod address.
//!
//! In IPv6 every part of the pod addresses is the [`Cidr::twin`] of one in IPv4, and goes through the same tunnel. Either family may
//! carry the tunnels.
//!
//! Needs the node's own pod address to be on the node ([`crate::Dataplane::open`]): routes prefer it as the source.
//!
//! Specifications: the WireGuard protocol (its data message adds 32 bytes to UDP and IP), RFC 7348 (VXLAN).

mod desired_state;
mod key;
mod plan;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use podium_link::Cidr;
use podium_link::netlink::{Link, NeighbourTable, Netlink, NetlinkError, Route, Vxlan};

pub use key::{KeyError, PrivateKey, PublicKey};
pub use wireguard::WireGuardError;

use crate::overlay::desired_state::{LocalEndpoint, hardware_address};
use crate::overlay::plan::{Step, Tables, plan};
use crate::overlay::wireguard::WireGuard;

/// The WireGuard link.
pub const WIREGUARD_LINK: &str = "podium-wg";
/// The VXLAN link.
pub const VXLAN_LINK: &str = "podium-vx";
/// WireGuard has no registered port; this is the one that its documentation uses.
pub const WIREGUARD_PORT: u16 = 51820;
/// RFC 7348, section 5.
pub const VXLAN_PORT: u16 = 4789;
/// One network is enough: pods are told apart by address.
const VXLAN_ID: u32 = 1;
/// A link with less has no IPv6 (RFC 8200, section 5).
const LEAST_IPV6_MTU_BYTES: u32 = 1280;

/// How packets reach other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OverlayMode {
    /// Encrypted, with this node's key.
    WireGuard(PrivateKey),
    /// In UDP, in the clear.
    Vxlan,
    /// As they are: all nodes must be on one link, and it must let pods' addresses pass.
    Routes,
}

impl OverlayMode {
    /// The UDP port at which the tunnel receives; none without a tunnel.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        match self {
            Self::WireGuard(_) => Some(WIREGUARD_PORT),
            Self::Vxlan => Some(VXLAN_PORT),
            Self::Routes => None,
        }
    }

    /// What the tunnel adds to a packet, in bytes, if nodes reach each other at addresses of this family.
    #[must_use]
    pub fn overhead_bytes(&self, underlay: IpAddr) -> u32 {
        // 20 or 40 for IP, 8 for UDP; WireGuard's header and tag are 32, VXLAN's header and the inner Ethernet header 22.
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

/// What an overlay is made for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayConfig {
    /// How packets reach other nodes; the same on all of them.
    pub mode: OverlayMode,
    /// This node's part of the pod addresses; the first address is the node's own. IPv4.
    pub node_pods: Cidr,
    /// All pod addresses of the cluster. IPv4.
    pub cluster_pods: Cidr,
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OverlayPeer {
    /// Its WireGuard key; without one, WireGuard leaves the peer out.
    pub public_key: Option<PublicKey>,
    /// Where its tunnel receives; the address alone matters without WireGuard.
    pub endpoint: SocketAddr,
    /// All its addresses outside the cluster: what it sends from them to pods is accepted.
    pub addresses: BTreeSet<IpAddr>,
    /// Its parts of the pod addresses in IPv4; the first one's first address is the node's own.
    pub pods: Vec<Cidr>,
    /// Whether it is behind NAT: then `endpoint` is a guess, and where its packets come from is the truth. WireGuard alone can do that.
    pub roams: bool,
}

/// What the network between the machines is like, beyond what the own link says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Underlay {
    /// The largest packet that passes between all machines, in bytes, if one has found a limit.
    pub limit_bytes: Option<u32>,
    /// Whether this machine is behind NAT, and so has to keep its tunnels open for the others.
    pub behind_nat: bool,
}

/// What [`Overlay::apply`] did.
#[derive(Debug, Default)]
pub struct ApplyResult {
    /// The largest packet that fits through the overlay, in bytes: the pods' links must carry no larger one.
    pub mtu_bytes: u32,
    /// How many things were changed.
    pub changed: usize,
    /// What was refused; it is tried again at the next call.
    pub refused: Vec<OverlayError>,
}

/// Why the kernel's part of the overlay could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum OverlayError {
    /// A network that is not IPv4.
    #[error("{0} is not an IPv4 network")]
    Family(Cidr),
    /// The machine's own address is on none of its links.
    #[error("no link has this machine's address {0}")]
    NoUplink(IpAddr),
    /// Without a tunnel, or in VXLAN, a node has to have an address of the right family.
    #[error("node {node} has no address by which {pods} could be reached")]
    NoWay {
        /// Its name.
        node: String,
        /// Its part of the pod addresses.
        pods: Cidr,
    },
    /// Links, routes or neighbours.
    #[error("program the overlay's links and routes")]
    Route(#[from] NetlinkError),
    /// WireGuard's own settings.
    #[error("program WireGuard")]
    WireGuard(#[from] WireGuardError),
}

/// The overlay of the network namespace in which it was opened. Calls block, briefly.
#[derive(Debug)]
pub struct Overlay {
    config: OverlayConfig,
    node: Ipv4Addr,
    /// All pod addresses in IPv6, once there are any.
    ipv6: Option<Cidr>,
    underlay: Underlay,
    netlink: Netlink,
    /// Opened when the link is there: before, the kernel may not have the module.
    wireguard: Option<WireGuard>,
    /// The endpoints that were set last. One that has moved since is where the peer's packets come from: it stays.
    told: BTreeMap<PublicKey, SocketAddr>,
}

impl Overlay {
    /// Opens the overlay and changes nothing yet.
    ///
    /// # Errors
    /// The kernel does not answer, or the config is not IPv4.
    pub fn open(config: OverlayConfig) -> Result<Self, OverlayError> {
        let node = first(config.node_pods).ok_or(OverlayError::Family(config.node_pods))?;
        let netlink = Netlink::open()?;
        let (underlay, told) = Default::default();
        Ok(Self { config, node, ipv6: None, underlay, netlink, wireguard: None, told })
    }

    /// Carries IPv6 too from the next [`Overlay::apply`] on. `cluster_pods`: all pod addresses of that family, of which the node has
    /// its own by then.
    pub fn add_ipv6(&mut self, cluster_pods: Cidr) {
        self.ipv6 = Some(cluster_pods);
    }

    /// Says which addresses of IPv4 pods have from the next [`Overlay::apply`] on.
    pub fn set_network(&mut self, cluster_pods: Cidr) {
        self.config.cluster_pods = cluster_pods;
    }

    /// Says what the next [`Overlay::apply`] has to allow for.
    pub fn set_underlay(&mut self, underlay: Underlay) {
        self.underlay = underlay;
    }

    /// Makes the kernel reach `peers` from this machine's address `own`, changing what differs and nothing else.
    ///
    /// # Errors
    /// No link has the address, or the overlay's link cannot be made or read. What fails for one peer does not keep others
    /// from being programmed: it is in [`ApplyResult::refused`].
    pub fn apply(
        &mut self,
        own: IpAddr,
        peers: &BTreeMap<String, OverlayPeer>,
    ) -> Result<ApplyResult, OverlayError> {
        let uplink = self.netlink.link_with(own)?.ok_or(OverlayError::NoUplink(own))?;
        let mtu_bytes = self.mtu_bytes(&uplink, own, peers);
        let mut applied = ApplyResult { mtu_bytes, ..ApplyResult::default() };
        self.remove_others(&mut applied)?;
        let device = self.ensure_device(own, &mut applied)?;
        let link = device.as_ref().map_or(uplink.index, |device| device.index);
        let (mode, behind_nat) = (&self.config.mode, self.underlay.behind_nat);
        let place = LocalEndpoint { mode, link, own, node: self.node, ipv6: self.ipv6, behind_nat };
        let want = place.want(peers, &mut applied.refused);
        let mut have = self.observe(device.as_ref())?;
        self.let_roam(peers, &mut have);
        for step in plan(&want, &have) {
            match self.perform(link, &step) {
                Ok(()) => applied.changed += 1,
                Err(error) => applied.refused.push(error),
            }
        }
        self.told.retain(|key, _| want.tunnels.contains_key(key));
        Ok(applied)
    }

    fn mtu_bytes(&self, uplink: &Link, own: IpAddr, peers: &BTreeMap<String, OverlayPeer>) -> u32 {
        let ends = peers.values().map(|peer| peer.endpoint.ip());
        let overhead = |end| self.config.mode.overhead_bytes(end);
        let overhead = ends.map(overhead).fold(overhead(own), u32::max);
        let passes = self.underlay.limit_bytes.map_or(uplink.mtu, |limit| limit.min(uplink.mtu));
        // What is too large then is cut into pieces outside of the tunnel.
        let least = if self.ipv6.is_some() { LEAST_IPV6_MTU_BYTES } else { 0 };
        passes.saturating_sub(overhead).max(least)
    }

    /// Takes an endpoint that WireGuard has learnt for the one that is wanted, unless the peer has named another since.
    fn let_roam(&self, peers: &BTreeMap<String, OverlayPeer>, have: &mut Tables) {
        for peer in peers.values() {
            let Some(key) = peer.public_key else { continue };
            let Some(tunnel) = have.tunnels.get_mut(&key) else { continue };
            if peer.roams || self.told.get(&key) == Some(&peer.endpoint) {
                tunnel.endpoint = tunnel.endpoint.map(|_| peer.endpoint);
            }
        }
    }

    /// The links of other modes: the config may have changed since the last start.
    fn remove_others(&mut self, applied: &mut ApplyResult) -> Result<(), OverlayError> {
        for (name, kind) in [(WIREGUARD_LINK, "wireguard"), (VXLAN_LINK, "vxlan")] {
            if self.config.mode.link() == Some(name) {
                continue;
            }
            if let Some(link) = self.netlink.link(name)?.filter(|link| is(link, kind)) {
                self.netlink.delete_link(link.index)?;
                applied.changed += 1;
            }
        }
        Ok(())
    }

    /// The overlay's own link, as it should be; none without a tunnel.
    fn ensure_device(
        &mut self,
        own: IpAddr,
        applied: &mut ApplyResult,
    ) -> Result<Option<Link>, OverlayError> {
        let mtu = applied.mtu_bytes;
        let device = match &self.config.mode {
            OverlayMode::WireGuard(_) => self.ensure_wireguard(mtu, applied)?,
            OverlayMode::Vxlan => self.ensure_vxlan(own, applied)?,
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
        own: IpAddr,
        applied: &mut ApplyResult,
    ) -> Result<Link, OverlayError> {
        let (mac, mtu) = (hardware_address(self.node, own), applied.mtu_bytes);
        if let Some(device) = self.netlink.link(VXLAN_LINK)? {
            if device.mac == Some(mac) {
                return Ok(device);
            }
            // Another part of the pod addresses, or another family below: nothing that hangs on the link is right any more.
            self.netlink.delete_link(device.index)?;
        }
        let ipv6 = own.is_ipv6();
        let vxlan = Vxlan { name: VXLAN_LINK, id: VXLAN_ID, port: VXLAN_PORT, mac, mtu, ipv6 };
        self.netlink.add_vxlan(&vxlan)?;
        applied.changed += 1;
        self.find(VXLAN_LINK)
    }

    fn find(&mut self, name: &str) -> Result<Link, OverlayError> {
        let absent = || NetlinkError::Answer(format!("looking for the link {name}"));
        Ok(self.netlink.link(name)?.ok_or_else(absent)?)
    }

    /// What the kernel holds of ours.
    fn observe(&mut self, device: Option<&Link>) -> Result<Tables, OverlayError> {
        let mut have = Tables::default();
        let own_link = device.map(|device| device.index);
        let routes = self.netlink.routes()?.into_iter();
        have.routes =
            routes.filter(|it| self.is_ours(it, own_link)).map(|it| (it.destination, it)).collect();
        let Some(device) = device else { return Ok(have) };
        if let Some(wireguard) = &mut self.wireguard {
            have.tunnels = wireguard.tunnels(device.index)?;
        } else {
            let neighbours = self.netlink.neighbours(device.index, NeighbourTable::Addresses)?;
            have.neighbours = neighbours.iter().map(|it| (it.address, it.mac)).collect();
            let forwarding = self.netlink.neighbours(device.index, NeighbourTable::Forwarding)?;
            have.forwarding = forwarding.iter().map(|it| (it.mac, it.address)).collect();
        }
        Ok(have)
    }

    fn is_ours(&self, route: &Route, own_link: Option<u32>) -> bool {
        let Cidr { address, prefix_length } = route.destination;
        let is_part = |all: Cidr| all.contains(address) && prefix_length > all.prefix_length;
        let to_pods = is_part(self.config.cluster_pods) || self.ipv6.is_some_and(is_part);
        let source = desired_state::source(self.node, self.ipv6, route.destination);
        let through_gateway = route.gateway.is_some() && route.preferred_source == source;
        // In IPv6 the kernel has routes of its own on every link.
        let on_own_link = own_link == Some(route.link) && (address.is_ipv4() || to_pods);
        on_own_link || (through_gateway && to_pods)
    }

    fn perform(&mut self, link: u32, step: &Step) -> Result<(), OverlayError> {
        match step {
            Step::SetTunnel { key, endpoint, allowed, replace } => {
                let Some(wireguard) = &mut self.wireguard else { return Ok(()) };
                wireguard.set_tunnel(link, *key, *endpoint, allowed, *replace)?;
                if let Some(endpoint) = endpoint {
                    self.told.insert(*key, *endpoint);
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
            Step::Tell(table, neighbour) => {
                self.netlink.replace_neighbour(link, *table, neighbour)?;
            }
            Step::Forget(table, neighbour) => {
                self.netlink.delete_neighbour(link, *table, neighbour)?;
            }
            Step::Route(route) => self.netlink.replace_route(route)?,
            Step::Unroute(route) => self.netlink.delete_route(route)?,
        }
        Ok(())
    }
}

fn is(link: &Link, kind: &str) -> bool {
    link.kind.as_deref() == Some(kind)
}

/// A network's first address: the node's own, of its part of the pod addresses.
fn first(cidr: Cidr) -> Option<Ipv4Addr> {
    match cidr.network().address {
        IpAddr::V4(network) => Some(Ipv4Addr::from(u32::from(network).wrapping_add(1))),
        IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_of_the_largest_size_still_fits_the_underlay() {
        let key = OverlayMode::WireGuard(PrivateKey::new([1; 32]));
        let v4 = IpAddr::from([10, 0, 0, 1]);
        let v6: IpAddr = "fd00::1".parse().expect("an address");
        assert_eq!((key.overhead_bytes(v4), key.overhead_bytes(v6)), (60, 80));
        let others = [OverlayMode::Vxlan, OverlayMode::Routes].map(|mode| mode.overhead_bytes(v4));
        assert_eq!(others, [50, 0]);
    }
}
