//! Addresses on this machine's own links: the kernel answers ARP and NDP for them as a proxy.
//!
//! ```text
//!  neighbour ── who has A? ──► link ── proxy entry ──► here
//!            ── packet to A ──► a Service's port? ── yes ──► rewritten by the data path
//!                                                 └─ no ───► route A ──► podium-pool, a dummy: dropped
//! ```
//!
//! No such address is ever the machine's own, so none leads to its ports; and none is sent back to the network, so nothing loops.
//! All of it is in the kernel: it goes on while the node starts anew, and the next one changes the difference.

mod frame;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use podium_link::Cidr;
use podium_link::netlink::{Link, Netlink, NetlinkError, OnLink, Route};
use podium_link::packet::PacketSocket;

use crate::quorum_contact::QuorumContact;

/// The link that is there for as long as this machine draws an address.
pub const SINK: &str = "podium-pool";
/// How often [`Responder::look`] wants to be called: a link that was down has forgotten what it answered for.
pub const LOOK: Duration = Duration::from_secs(1);

/// A frame may be lost, and the node before may notice a moment late that it has to stop.
const REPEATS: u8 = 5;
/// Between two of them, and between a question and the look at its answer: looks that come early do neither.
const SPACING: Duration = Duration::from_millis(500);

/// The addresses that are this machine's to draw.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnouncedAddresses {
    /// Those that it answers for, on the links whose networks have them.
    pub answered: BTreeSet<IpAddr>,
    /// Those that routers send to it.
    pub routed: BTreeSet<IpAddr>,
}

/// Why not all is as it should be.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// Links, routes or neighbours.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    /// A kernel parameter.
    #[error("set {0}")]
    Setting(String, #[source] io::Error),
    /// A gratuitous frame.
    #[error("tell the neighbours on {0}")]
    Send(String, #[source] io::Error),
}

/// A link of the machine.
struct Port {
    link: Link,
    addresses: Vec<Cidr>,
}

/// How often neighbours are still to be told of an address, and from when on.
#[derive(Clone, Copy, Debug)]
struct AnnounceSchedule {
    left: u8,
    due: Duration,
}

/// See the module. Of the network namespace in which it was opened, and is called; calls block, briefly.
#[derive(Debug)]
pub struct Responder {
    netlink: Netlink,
    is_port: fn(&Link) -> bool,
    answered: BTreeMap<OnLink, AnnounceSchedule>,
    /// What the links were last asked for, and when.
    asked: Option<(Duration, BTreeSet<OnLink>)>,
    /// What nobody else has answered for.
    free: BTreeSet<OnLink>,
}

impl Responder {
    /// Changes nothing yet. `is_port` says which links lead to other machines.
    ///
    /// # Errors
    /// The kernel gives no socket.
    pub fn open(is_port: fn(&Link) -> bool) -> Result<Self, LinkError> {
        let (answered, free) = (BTreeMap::new(), BTreeSet::new());
        Ok(Self { netlink: Netlink::open()?, is_port, answered, asked: None, free })
    }

    /// Makes the kernel draw these addresses and no others, as far as the node's standing allows. Gives the networks of the links that
    /// have a carrier. `now` is monotonic.
    ///
    /// # Errors
    /// The kernel refuses; the next look does the rest.
    pub fn look(
        &mut self,
        drawn: &AnnouncedAddresses,
        standing: QuorumContact,
        now: Duration,
    ) -> Result<BTreeSet<Cidr>, LinkError> {
        let links = self.netlink.links()?;
        let sink = links.iter().find(|link| link.name == SINK).map(|link| link.index);
        let ports = self.ports(links)?;
        // Without the sink nothing here is answered for: entries that there are, are somebody else's.
        if sink.is_some() || *drawn != AnnouncedAddresses::default() {
            let places = places(&drawn.answered, &ports);
            let places = self.allowed(places, standing, &ports, now)?;
            let all = drawn.answered.union(&drawn.routed).copied().collect();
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

    /// Those of the places at which this node may answer. While it is not sure, it asks who else does.
    fn allowed(
        &mut self,
        places: BTreeSet<OnLink>,
        standing: QuorumContact,
        ports: &[Port],
        now: Duration,
    ) -> Result<BTreeSet<OnLink>, LinkError> {
        if standing == QuorumContact::Sure {
            (self.asked, self.free) = (None, BTreeSet::new());
            return Ok(places);
        }
        if self.asked.as_ref().is_none_or(|(at, _)| now >= at.saturating_add(SPACING)) {
            self.free = self.asked.take().map(|(_, asked)| asked).unwrap_or_default();
            for (place, mac) in self.netlink.answers()? {
                if ports.iter().all(|port| port.link.mac != Some(mac)) {
                    self.free.remove(&place);
                }
            }
            places.iter().try_for_each(|place| self.netlink.ask_for(*place))?;
            self.asked = Some((now, places.clone()));
        }
        Ok(if standing == QuorumContact::Alone { &places & &self.free } else { BTreeSet::new() })
    }

    /// Leads these addresses into the sink, whose index it gives. What is not answered for any more ends first, or its packets would loop.
    fn route(
        &mut self,
        sink: Option<u32>,
        addresses: &BTreeSet<IpAddr>,
        places: &BTreeSet<OnLink>,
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
        for place in self.netlink.proxies()? {
            if routed.contains(&place.address) && !places.contains(&place) {
                self.netlink.delete_proxy(place)?;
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

    /// Answers at these places, and tells the neighbours of those that are new to the kernel or to this process.
    fn answer(
        &mut self,
        places: &BTreeSet<OnLink>,
        ports: &[Port],
        now: Duration,
    ) -> Result<(), LinkError> {
        let present: BTreeSet<OnLink> = self.netlink.proxies()?.into_iter().collect();
        self.answered.retain(|place, _| places.contains(place) && present.contains(place));
        for Port { link, .. } in ports {
            let mut frames = Vec::new();
            for place in places.iter().filter(|place| place.link == link.index) {
                if !self.answered.contains_key(place) {
                    answer_at_once(link, place.address)?;
                    self.netlink.add_proxy(*place)?;
                }
                let first = AnnounceSchedule { left: REPEATS, due: now };
                let telling = self.answered.entry(*place).or_insert(first);
                if telling.left > 0 && telling.due <= now {
                    *telling = AnnounceSchedule {
                        left: telling.left.saturating_sub(1),
                        due: now.saturating_add(SPACING),
                    };
                    frames.extend(link.mac.map(|mac| frame::gratuitous(mac, place.address)));
                }
            }
            send(link, &frames).map_err(|error| LinkError::Send(link.name.clone(), error))?;
        }
        Ok(())
    }
}

/// Where addresses belong: on the links that are in their networks. One that the machine has itself is left to it.
fn places(addresses: &BTreeSet<IpAddr>, ports: &[Port]) -> BTreeSet<OnLink> {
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

/// A proxy waits up to 0.8 s by default, so that an owner is heard first. There is no owner.
fn answer_at_once(link: &Link, address: IpAddr) -> Result<(), LinkError> {
    let set = |name: String, value: &str| {
        std::fs::write(format!("/proc/sys/net/{name}"), value)
            .map_err(|error| LinkError::Setting(name, error))
    };
    let name = &link.name;
    if address.is_ipv4() {
        return set(format!("ipv4/neigh/{name}/proxy_delay"), "0");
    }
    set(format!("ipv6/neigh/{name}/proxy_delay"), "0")?;
    // That of all links: only by it are solicitations answered that are sent to the address itself, as those are that confirm it.
    set("ipv6/conf/all/proxy_ndp".to_owned(), "1")
}

fn send(link: &Link, frames: &[Vec<u8>]) -> io::Result<()> {
    if frames.is_empty() {
        return Ok(());
    }
    let socket = PacketSocket::open(link.index)?;
    frames.iter().try_for_each(|frame| socket.send(frame))
}
