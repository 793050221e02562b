//! Layer 2 announcement of load balancer addresses with the kernel's proxy ARP and proxy NDP, the counterpart of
//! MetalLB's L2 mode.
//!
//! ```text
//!  neighbour ── who has A? ──► link ── proxy entry ──► here
//!            ── packet to A ──► a Service's port? ── yes ──► rewritten by the data path
//!                                                 └─ no ───► route A ──► podium-pool, a dummy: dropped
//! ```
//!
//! Announced addresses are never assigned to the machine, so they do not expose host ports. Their packets are never
//! routed back to the network, so they cannot loop. All state is in the kernel: it survives a restart of the node
//! daemon, which then applies only the difference.

mod frame;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use podium_link::Cidr;
use podium_link::netlink::{Link, Netlink, NetlinkError, OnLink, Route};
use podium_link::packet::PacketSocket;

use crate::quorum_contact::QuorumContact;

/// The dummy interface that exists while this machine announces any address.
pub const SINK: &str = "podium-pool";
/// The interval between calls of [`Responder::reconcile`]. An interface loses its proxy entries when it goes down.
pub const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// The number of gratuitous announcements per address. They are repeated because a frame may be lost, and the previous
/// announcer may stop slightly late.
const REPEATS: u8 = 5;
/// The minimum delay between gratuitous announcements, and between a probe and the check for replies.
const SPACING: Duration = Duration::from_millis(500);

/// The load balancer addresses assigned to this machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnouncedAddresses {
    /// Addresses announced by ARP or NDP on the interfaces whose subnets contain them.
    pub answered: BTreeSet<IpAddr>,
    /// Addresses that routers forward to this machine.
    pub routed: BTreeSet<IpAddr>,
}

/// A failure to configure layer 2 announcements.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error("cannot set {0}")]
    Setting(String, #[source] io::Error),
    #[error("cannot send gratuitous ARP or NDP on {0}")]
    Send(String, #[source] io::Error),
}

/// A network interface and its addresses.
struct Port {
    link: Link,
    addresses: Vec<Cidr>,
}

/// The remaining gratuitous announcements of an address, and when the next is due.
#[derive(Clone, Copy, Debug)]
struct AnnounceSchedule {
    left: u8,
    due: Duration,
}

/// A round of ARP and NDP probes.
#[derive(Debug)]
struct Probe {
    sent_at: Duration,
    targets: BTreeSet<OnLink>,
}

/// Manages proxy ARP and NDP entries. Must be called in the network namespace in which it was opened. Calls block
/// briefly.
#[derive(Debug)]
pub struct Responder {
    netlink: Netlink,
    is_port: fn(&Link) -> bool,
    answered: BTreeMap<OnLink, AnnounceSchedule>,
    last_probe: Option<Probe>,
    /// Probed addresses for which no other host replied.
    unclaimed: BTreeSet<OnLink>,
}

impl Responder {
    /// Opens the netlink socket without changing kernel state. `is_port` selects the interfaces that connect to other
    /// machines.
    pub fn open(is_port: fn(&Link) -> bool) -> Result<Self, LinkError> {
        Ok(Self {
            netlink: Netlink::open()?,
            is_port,
            answered: BTreeMap::new(),
            last_probe: None,
            unclaimed: BTreeSet::new(),
        })
    }

    /// Announces exactly these addresses, unless announcements are paused because the node cannot reach a majority of
    /// the voters (control-plane machines). Returns the subnets of the interfaces that have a carrier. `now` is
    /// monotonic. After an error, the next call completes the work.
    pub fn reconcile(
        &mut self,
        announced: &AnnouncedAddresses,
        contact: QuorumContact,
        now: Duration,
    ) -> Result<BTreeSet<Cidr>, LinkError> {
        let links = self.netlink.links()?;
        let sink = links.iter().find(|link| link.name == SINK).map(|link| link.index);
        let ports = self.ports(links)?;
        // Without the dummy interface, any existing proxy entries belong to another program.
        if sink.is_some() || *announced != AnnouncedAddresses::default() {
            let entries = proxy_entries(&announced.answered, &ports);
            let entries = self.allowed_entries(entries, contact, &ports, now)?;
            let addresses = announced.answered.union(&announced.routed).copied().collect();
            let sink = self.route_to_sink(sink, &addresses, &entries)?;
            self.add_proxies(&entries, &ports, now)?;
            if addresses.is_empty() {
                self.netlink.delete_link(sink)?;
            }
        }
        let networks =
            ports.iter().flat_map(|port| &port.addresses).map(|address| address.network());
        Ok(networks.collect())
    }

    fn ports(&mut self, links: Vec<Link>) -> Result<Vec<Port>, LinkError> {
        let is_port = self.is_port;
        let mut ports = Vec::new();
        for link in links.into_iter().filter(|link| link.ethernet && link.carrier && is_port(link))
        {
            let mut addresses = self.netlink.addresses(link.index)?;
            addresses.retain(|cidr| !matches!(cidr.address, IpAddr::V6(address) if address.is_unicast_link_local()));
            ports.push(Port { link, addresses });
        }
        Ok(ports)
    }

    /// Selects the proxy ARP and NDP entries that this node may announce: all while it reaches a majority of the
    /// control-plane machines (`Confirmed`), none while another node may be taking over (`Paused`), and after that
    /// (`Isolated`) those for which no other host answered the last probe.
    fn allowed_entries(
        &mut self,
        proxy_entries: BTreeSet<OnLink>,
        contact: QuorumContact,
        ports: &[Port],
        now: Duration,
    ) -> Result<BTreeSet<OnLink>, LinkError> {
        if contact == QuorumContact::Confirmed {
            self.last_probe = None;
            self.unclaimed = BTreeSet::new();
            return Ok(proxy_entries);
        }
        if self.last_probe.as_ref().is_none_or(|probe| now >= probe.sent_at.saturating_add(SPACING))
        {
            // Evaluate the previous probe: a target is unclaimed unless a MAC address of another host has answered for
            // it.
            self.unclaimed = self.last_probe.take().map(|probe| probe.targets).unwrap_or_default();
            for (entry, mac) in self.netlink.reachable()? {
                if ports.iter().all(|port| port.link.mac != Some(mac)) {
                    self.unclaimed.remove(&entry);
                }
            }
            proxy_entries.iter().try_for_each(|entry| self.netlink.probe(*entry))?;
            self.last_probe = Some(Probe { sent_at: now, targets: proxy_entries.clone() });
        }
        Ok(if contact == QuorumContact::Isolated {
            &proxy_entries & &self.unclaimed
        } else {
            BTreeSet::new()
        })
    }

    /// Routes the addresses to the dummy interface and returns that interface's index. Stale proxy entries are removed
    /// first, because packets to their addresses would loop.
    fn route_to_sink(
        &mut self,
        sink: Option<u32>,
        addresses: &BTreeSet<IpAddr>,
        proxy_entries: &BTreeSet<OnLink>,
    ) -> Result<u32, LinkError> {
        let sink = match sink {
            Some(sink) => sink,
            None => {
                self.netlink.add_dummy(SINK)?;
                self.netlink.link(SINK)?.map(|link| link.index).unwrap_or_default()
            }
        };
        self.netlink.set_up(sink, true)?;
        let is_host_route =
            |route: &Route| route.destination == Cidr::host(route.destination.address);
        let routes = self
            .netlink
            .routes()?
            .into_iter()
            .filter(|route| route.link == sink && is_host_route(route));
        let routed: BTreeSet<IpAddr> = routes.map(|route| route.destination.address).collect();
        for entry in self.netlink.proxies()? {
            if routed.contains(&entry.address) && !proxy_entries.contains(&entry) {
                self.netlink.delete_proxy(entry)?;
            }
        }
        for address in routed.difference(addresses) {
            self.netlink.delete_route(&host_route(*address, sink))?;
        }
        for address in addresses.difference(&routed) {
            self.netlink.replace_route(&host_route(*address, sink))?;
        }
        Ok(sink)
    }

    /// Adds proxy entries, and sends gratuitous announcements for those that are new to the kernel or to this process.
    fn add_proxies(
        &mut self,
        proxy_entries: &BTreeSet<OnLink>,
        ports: &[Port],
        now: Duration,
    ) -> Result<(), LinkError> {
        let present: BTreeSet<OnLink> = self.netlink.proxies()?.into_iter().collect();
        self.answered.retain(|entry, _| proxy_entries.contains(entry) && present.contains(entry));
        for Port { link, .. } in ports {
            let mut frames = Vec::new();
            for entry in proxy_entries.iter().filter(|entry| entry.link == link.index) {
                if !self.answered.contains_key(entry) {
                    disable_proxy_delay(link, entry.address)?;
                    self.netlink.add_proxy(*entry)?;
                }
                let first = AnnounceSchedule { left: REPEATS, due: now };
                let schedule = self.answered.entry(*entry).or_insert(first);
                if schedule.left > 0 && schedule.due <= now {
                    *schedule = AnnounceSchedule {
                        left: schedule.left.saturating_sub(1),
                        due: now.saturating_add(SPACING),
                    };
                    frames.extend(link.mac.map(|mac| frame::gratuitous(mac, entry.address)));
                }
            }
            send(link, &frames).map_err(|error| LinkError::Send(link.name.clone(), error))?;
        }
        Ok(())
    }
}

/// Pairs each address with the interfaces whose subnets contain it. Skips the machine's own addresses.
fn proxy_entries(addresses: &BTreeSet<IpAddr>, ports: &[Port]) -> BTreeSet<OnLink> {
    let is_own = |address: IpAddr| {
        ports.iter().flat_map(|port| &port.addresses).any(|own| own.address == address)
    };
    let mut entries = BTreeSet::new();
    for address in addresses.iter().copied().filter(|address| !is_own(*address)) {
        for port in ports {
            if port.addresses.iter().any(|subnet| subnet.contains(address)) {
                entries.insert(OnLink { address, link: port.link.index });
            }
        }
    }
    entries
}

fn host_route(address: IpAddr, link: u32) -> Route {
    let destination = Cidr::host(address);
    Route { destination, gateway: None, link, preferred_source: None, metric: 0, onlink: false }
}

/// Disables the kernel's delay of proxy replies (up to 0.8 s by default). The delay lets an address's owner reply
/// first, but load balancer addresses have no owner.
fn disable_proxy_delay(link: &Link, address: IpAddr) -> Result<(), LinkError> {
    let set = |name: String, value: &str| {
        std::fs::write(format!("/proc/sys/net/{name}"), value)
            .map_err(|error| LinkError::Setting(name, error))
    };
    let name = &link.name;
    if address.is_ipv4() {
        return set(format!("ipv4/neigh/{name}/proxy_delay"), "0");
    }
    set(format!("ipv6/neigh/{name}/proxy_delay"), "0")?;
    // Only the `all` setting makes the kernel answer unicast solicitations, which confirm reachability.
    set("ipv6/conf/all/proxy_ndp".to_owned(), "1")
}

fn send(link: &Link, frames: &[Vec<u8>]) -> io::Result<()> {
    if frames.is_empty() {
        return Ok(());
    }
    let socket = PacketSocket::open(link.index)?;
    frames.iter().try_for_each(|frame| socket.send(frame))
}
