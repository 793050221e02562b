//! Layer 2 announcement of load balancer addresses with the kernel's proxy ARP and proxy NDP, the counterpart of MetalLB's L2 mode.
//!
//! ```text
//!  neighbour ── who has A? ──► link ── proxy entry ──► here
//!            ── packet to A ──► a Service's port? ── yes ──► rewritten by the data path
//!                                                 └─ no ───► route A ──► podium-pool, a dummy: dropped
//! ```
//!
//! Announced addresses are never assigned to the machine, so they do not expose host ports. Their packets are never routed back to the
//! network, so they cannot loop. All state is in the kernel: it survives a restart of the node daemon, which then applies only the
//! difference.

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

/// The number of gratuitous announcements. A frame may be lost, and the previous announcer may stop slightly late.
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

/// Manages proxy ARP and NDP entries. Must be called in the network namespace in which it was opened. Calls block briefly.
#[derive(Debug)]
pub struct Responder {
    netlink: Netlink,
    is_port: fn(&Link) -> bool,
    answered: BTreeMap<OnLink, AnnounceSchedule>,
    /// The time and the addresses of the last ARP and NDP probes.
    probed: Option<(Duration, BTreeSet<OnLink>)>,
    /// Probed addresses for which no other host replied.
    free: BTreeSet<OnLink>,
}

impl Responder {
    /// Opens the netlink socket without changing kernel state. `is_port` selects the interfaces that connect to other machines.
    pub fn open(is_port: fn(&Link) -> bool) -> Result<Self, LinkError> {
        let (answered, free) = (BTreeMap::new(), BTreeSet::new());
        Ok(Self { netlink: Netlink::open()?, is_port, answered, probed: None, free })
    }

    /// Announces exactly these addresses, unless announcements are paused because the node cannot reach a majority of the voters
    /// (control-plane machines). Returns the subnets of the interfaces that have a carrier. `now` is monotonic. After an error, the next
    /// call completes the work.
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
            let places = proxy_entries(&announced.answered, &ports);
            let places = self.allowed(places, contact, &ports, now)?;
            let all = announced.answered.union(&announced.routed).copied().collect();
            let sink = self.route(sink, &all, &places)?;
            self.answer(&places, &ports, now)?;
            if all.is_empty() {
                self.netlink.delete_link(sink)?;
            }
        }
        let networks = ports.iter().flat_map(|port| &port.addresses).map(|it| it.network());
        Ok(networks.collect())
    }

    fn ports(&mut self, links: Vec<Link>) -> Result<Vec<Port>, LinkError> {
        let is_port = self.is_port;
        let mut ports = Vec::new();
        for link in links.into_iter().filter(|it| it.ethernet && it.carrier && is_port(it)) {
            let mut addresses = self.netlink.addresses(link.index)?;
            addresses
                .retain(|it| !matches!(it.address, IpAddr::V6(it) if it.is_unicast_link_local()));
            ports.push(Port { link, addresses });
        }
        Ok(ports)
    }

    /// Selects the entries that this node may announce. Without quorum contact, probes for other announcers.
    fn allowed(
        &mut self,
        proxy_entries: BTreeSet<OnLink>,
        contact: QuorumContact,
        ports: &[Port],
        now: Duration,
    ) -> Result<BTreeSet<OnLink>, LinkError> {
        if contact == QuorumContact::Sure {
            (self.probed, self.free) = (None, BTreeSet::new());
            return Ok(proxy_entries);
        }
        if self.probed.as_ref().is_none_or(|(at, _)| now >= at.saturating_add(SPACING)) {
            self.free = self.probed.take().map(|(_, probed)| probed).unwrap_or_default();
            for (entry, mac) in self.netlink.reachable()? {
                if ports.iter().all(|port| port.link.mac != Some(mac)) {
                    self.free.remove(&entry);
                }
            }
            proxy_entries.iter().try_for_each(|entry| self.netlink.probe(*entry))?;
            self.probed = Some((now, proxy_entries.clone()));
        }
        Ok(if contact == QuorumContact::Alone {
            &proxy_entries & &self.free
        } else {
            BTreeSet::new()
        })
    }

    /// Routes the addresses to the dummy interface and returns its index. Removes stale proxy entries first, or their packets would loop.
    fn route(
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
        let is_host = |it: &Route| it.destination == host(it.destination.address);
        let routes = self.netlink.routes()?.into_iter().filter(|it| it.link == sink && is_host(it));
        let routed: BTreeSet<IpAddr> = routes.map(|route| route.destination.address).collect();
        for entry in self.netlink.proxies()? {
            if routed.contains(&entry.address) && !proxy_entries.contains(&entry) {
                self.netlink.delete_proxy(entry)?;
            }
        }
        for address in routed.difference(addresses) {
            self.netlink.delete_route(&route(*address, sink))?;
        }
        for address in addresses.difference(&routed) {
            self.netlink.replace_route(&route(*address, sink))?;
        }
        Ok(sink)
    }

    /// Adds proxy entries, and sends gratuitous announcements for those that are new to the kernel or to this process.
    fn answer(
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
                let telling = self.answered.entry(*entry).or_insert(first);
                if telling.left > 0 && telling.due <= now {
                    *telling = AnnounceSchedule {
                        left: telling.left.saturating_sub(1),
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
    let own = || ports.iter().flat_map(|port| &port.addresses);
    let foreign = addresses.iter().filter(|address| own().all(|it| it.address != **address));
    let of = |address: &IpAddr| {
        let address = *address;
        let has = move |port: &&Port| port.addresses.iter().any(|it| it.contains(address));
        ports.iter().filter(has).map(move |port| OnLink { address, link: port.link.index })
    };
    foreign.flat_map(of).collect()
}

fn host(address: IpAddr) -> Cidr {
    Cidr::new(address, u8::MAX)
}

fn route(address: IpAddr, link: u32) -> Route {
    let destination = host(address);
    Route { destination, gateway: None, link, preferred_source: None, metric: 0, onlink: false }
}

/// Disables the proxy delay (up to 0.8 s by default). It lets an address's owner reply first, and these addresses have no owner.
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
