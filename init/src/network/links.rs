//! Host interface configuration: brings up the links from [`super::bonds_vlans`] and assigns static or DHCP addresses
//! and routes.
//!
//! A DHCP link also accepts IPv6 router advertisements. The kernel derives addresses (SLAAC) and routes from them; this
//! module only reports the result.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use podium_init::config::{Addressing, Cidr};
use podium_init::protocol::{LinkStatus, NetworkStatus};
use podium_link::dhcp::message::{self, CLIENT_PORT, Outgoing, SERVER_PORT};
use podium_link::dhcp::{Action, Client, Event, Lease};
use podium_link::netlink::{Link, LinkWatch, Netlink, NetlinkError, Route};
use podium_link::packet::PacketSocket;
use podium_link::routes::{StaticRoute, kernel_routes};
use podium_std_ext::format_chain;

use super::child::report;
use super::link_order::{self, Candidate, Scope};
use super::offloads::Offloads;
use super::{NetworkConfig, Report, bonds_vlans};

/// Route metric of the first link. Earlier links take priority.
const FIRST_METRIC: u32 = 100;
/// Time for which a link without a lease withholds its SLAAC addresses, enough for three DHCP attempts. Router
/// advertisements arrive faster than DHCP, and the machine's address must not change right after it is reported.
const LEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// The links that are configured, by index.
#[derive(Debug)]
pub(super) struct Links {
    config: NetworkConfig,
    netlink: Netlink,
    watch: LinkWatch,
    links: BTreeMap<u32, ManagedLink>,
    offloads: Offloads,
    needs_refresh: bool,
    /// See [`link_order::withhold_until`].
    withheld_until: Option<Duration>,
    /// Whether a lease has been reported. From then on, none is withheld.
    has_reported_lease: bool,
}

#[derive(Debug)]
struct ManagedLink {
    link: Link,
    mac: [u8; 6],
    is_usb: bool,
    /// Time at which the link was found or its carrier last changed.
    since: Duration,
    addressing: Addressing,
    /// Route metric.
    metric: u32,
    client: Client,
    /// Open only while a DHCP response is expected.
    socket: Option<PacketSocket>,
    /// Binds the DHCP client port during a renewal. The response is read as a raw frame, but without this socket the
    /// kernel would reply with ICMP port unreachable.
    renewal_socket: Option<UdpSocket>,
    /// Routes installed for the lease.
    routes: Vec<Route>,
    /// Whether the static addresses have been assigned.
    has_static_addresses: bool,
    /// Addresses that the kernel derived from router advertisements.
    advertised: Vec<Cidr>,
    lease_wait: LeaseWait,
}

/// Tracks whether a link is still waiting for DHCP before reporting its SLAAC addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseWait {
    Leased,
    Until(Duration),
    /// The wait timed out; there is probably no DHCP server.
    TimedOut,
}

impl LeaseWait {
    fn next(self, now: Duration, has_lease: bool) -> Self {
        match self {
            _ if has_lease => Self::Leased,
            Self::Leased => Self::Until(now.saturating_add(LEASE_TIMEOUT)),
            Self::Until(end) if now < end => self,
            Self::Until(_) | Self::TimedOut => Self::TimedOut,
        }
    }

    fn end(self) -> Option<Duration> {
        match self {
            Self::Until(end) => Some(end),
            Self::Leased | Self::TimedOut => None,
        }
    }
}

impl ManagedLink {
    fn candidate(&self) -> Candidate {
        let scope = self.client.lease().map(|lease| Scope::from_lease(lease, self.is_usb));
        Candidate { scope, carrier: self.link.carrier, since: self.since }
    }

    fn status(&self) -> LinkStatus {
        let mut addresses = Vec::new();
        if self.has_static_addresses {
            addresses.extend(&self.addressing.addresses);
        }
        if let Some(lease) = self.client.lease() {
            addresses.push(lease.address);
        }
        // SLAAC addresses are reported only once the link no longer waits for a DHCP lease.
        if self.lease_wait.end().is_none() {
            addresses.extend(&self.advertised);
        }
        let lease = if self.addressing.dhcp { self.client.describe() } else { String::new() };
        let Link { name, mtu, carrier, .. } = self.link.clone();
        LinkStatus { name, mac: self.mac, mtu, carrier, addresses, lease }
    }

    fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        let leased = self.client.lease().into_iter().flat_map(|lease| &lease.routes);
        let routes = self.addressing.routes.iter().chain(leased);
        routes.filter(|route| route.destination.prefix_length == 0).filter_map(|route| route.router)
    }

    /// Assigns the static addresses once, and the static routes unless they depend on a lease.
    fn apply_static(&mut self, netlink: &mut Netlink) -> Result<(), NetlinkError> {
        let Addressing { addresses, routes, .. } = &self.addressing;
        if self.has_static_addresses || addresses.is_empty() {
            return Ok(());
        }
        self.has_static_addresses = true;
        addresses.iter().try_for_each(|address| netlink.add_address(self.link.index, *address))?;
        let routes = kernel_routes(self.link.index, self.metric, addresses, routes);
        routes.iter().try_for_each(|route| netlink.replace_route(route))
    }
}

impl Links {
    /// Opens the netlink sockets and brings the loopback interface up.
    pub(super) fn open(config: NetworkConfig) -> Result<Self, NetlinkError> {
        let watch = LinkWatch::open()?.with_ipv6_addresses()?;
        let mut netlink = Netlink::open()?;
        if let Some(lo) = netlink.link("lo")? {
            netlink.set_up(lo.index, true)?;
        }
        // The links may still have a previous config's settings.
        let has_stale_links = config.is_another;
        if has_stale_links && let Err(error) = bonds_vlans::clear(&mut netlink) {
            report_error(&error);
        }
        Ok(Self {
            config,
            netlink,
            watch,
            links: BTreeMap::new(),
            offloads: Offloads::default(),
            needs_refresh: true,
            withheld_until: None,
            has_reported_lease: false,
        })
    }

    /// Refreshes the links if the kernel reported a change, and advances every DHCP client.
    pub(super) fn step(&mut self, now: Duration) {
        if self.watch.drain() || self.needs_refresh {
            self.needs_refresh = false;
            if let Err(error) = self.refresh(now) {
                report_error(&error);
            }
        }
        let indexes: Vec<u32> = self.links.keys().copied().collect();
        for index in indexes {
            self.receive(index, now);
            self.step_client(index, now, Event::Tick);
        }
        for link in self.links.values_mut() {
            link.lease_wait = link.lease_wait.next(now, link.client.lease().is_some());
        }
        // Without configured links, the first lease is withheld while a preferred link may still get one.
        if self.is_automatic() && !self.has_reported_lease {
            let candidates: Vec<_> = self.links.values().map(ManagedLink::candidate).collect();
            self.withheld_until = link_order::withhold_until(&candidates, now);
            let has_reported = self.leases().next().is_some();
            self.has_reported_lease = has_reported;
        }
    }

    /// Returns the earliest timer deadline.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        let wakes = |link: &ManagedLink| [link.client.next_wake(), link.lease_wait.end()];
        self.links.values().flat_map(wakes).flatten().chain(self.withheld_until).min()
    }

    /// Returns the descriptors to poll.
    pub(super) fn fds(&self) -> Vec<BorrowedFd<'_>> {
        let sockets =
            self.links.values().filter_map(|link| link.socket.as_ref()).map(PacketSocket::as_fd);
        std::iter::once(self.watch.as_fd()).chain(sockets).collect()
    }

    /// Whether the config leaves the choice of links to [`link_order`].
    fn is_automatic(&self) -> bool {
        self.config.network.links.is_empty()
    }

    /// Returns the links in order of preference.
    fn ordered(&self) -> Vec<&ManagedLink> {
        let mut links: Vec<&ManagedLink> = self.links.values().collect();
        links.sort_by_key(|link| link.metric);
        if self.is_automatic() {
            links.sort_by_key(|link| link.candidate().rank());
        }
        links
    }

    /// Returns the reason why the node must not use this link's lease, if there is one.
    fn exclusion_reason(&self, link: &ManagedLink) -> Option<&'static str> {
        if !self.is_automatic() {
            return None;
        }
        match link.candidate().scope? {
            Scope::Routed => None,
            Scope::Local => self.withheld_until.map(|_| "waiting for a link with a default route"),
            Scope::Management => Some("not used: a point-to-point management link"),
        }
    }

    fn used(&self) -> impl Iterator<Item = &ManagedLink> {
        self.ordered().into_iter().filter(|link| self.exclusion_reason(link).is_none())
    }

    fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.used().filter_map(|link| link.client.lease())
    }

    pub(super) fn status(&self) -> NetworkStatus {
        let link_status = |link: &ManagedLink| {
            let mut status = link.status();
            if let Some(reason) = self.exclusion_reason(link) {
                status.addresses.clear();
                status.lease = format!("{}; {reason}", status.lease);
            }
            status
        };
        let mut status = NetworkStatus {
            links: self.ordered().into_iter().map(link_status).collect(),
            gateways: self.used().flat_map(ManagedLink::gateways).collect(),
            nameservers: self
                .leases()
                .flat_map(|lease| &lease.nameservers)
                .map(|server| IpAddr::V4(*server))
                .collect(),
            domain: self.leases().find_map(|lease| lease.domain.clone()),
        };
        if !self.config.network.nameservers.is_empty() {
            status.nameservers.clone_from(&self.config.network.nameservers);
        }
        status
    }

    /// Returns the hostname assigned by DHCP.
    pub(super) fn hostname(&self) -> Option<String> {
        self.leases().find_map(|lease| lease.hostname.clone())
    }

    /// Returns the NTP servers provided by DHCP.
    pub(super) fn time_servers(&self) -> Vec<String> {
        self.leases().flat_map(|lease| &lease.time_servers).map(Ipv4Addr::to_string).collect()
    }

    /// Reconciles the managed links with the config and the kernel's interfaces, and updates their SLAAC addresses.
    fn refresh(&mut self, now: Duration) -> Result<(), NetlinkError> {
        let desired =
            bonds_vlans::build(&mut self.netlink, &self.config.network, &self.config.pins)?;
        let present = self.netlink.links()?;
        self.offloads.configure_new_nics(&present, &self.config.network.offloads);
        let is_unwanted = |index: &u32, link: &mut ManagedLink| {
            !desired.iter().any(|(desired_index, addressing)| {
                desired_index == index && *addressing == link.addressing
            })
        };
        // A pinned NIC that appears late takes the addresses over from another.
        for (index, link) in self.links.extract_if(.., is_unwanted) {
            let leased = link.client.lease().map(|lease| lease.address);
            for address in link.addressing.addresses.iter().copied().chain(leased) {
                // The NIC may have been removed.
                let _ = self.netlink.delete_address(index, address);
            }
        }
        for (metric, (index, addressing)) in (FIRST_METRIC..).zip(desired) {
            let Some(link) = present.iter().find(|link| link.index == index) else { continue };
            if let Err(error) = self.manage(link, addressing, metric, now) {
                report_error(&error);
            }
        }
        let advertised = self.netlink.advertised_addresses()?;
        for (index, link) in &mut self.links {
            let addresses = advertised.iter().filter(|(link_index, _)| link_index == index);
            let had_none = link.advertised.is_empty();
            link.advertised = addresses.map(|(_, address)| *address).collect();
            // The first advertisement shows that the switch port has only now begun to forward.
            if had_none && !link.advertised.is_empty() && link.lease_wait != LeaseWait::Leased {
                link.lease_wait = LeaseWait::Until(now.saturating_add(LEASE_TIMEOUT));
            }
        }
        Ok(())
    }

    /// Starts managing an interface or updates its record: brings it up, applies its static addresses and routes with
    /// `metric`, and tells its DHCP client about carrier changes.
    fn manage(
        &mut self,
        link: &Link,
        addressing: Addressing,
        metric: u32,
        now: Duration,
    ) -> Result<(), NetlinkError> {
        let index = link.index;
        let Some(mac) = link.mac else { return Ok(()) };
        if !self.links.contains_key(&index) {
            // With forwarding enabled, as on every node, the kernel ignores router advertisements unless the value is
            // 2.
            set_sysctl("ipv6", &link.name, "accept_ra", if addressing.dhcp { "2" } else { "0" });
            // A lease outlasts a loss of carrier. Meanwhile, traffic takes the routes of other links.
            let ignore = if addressing.dhcp { "1" } else { "0" };
            set_sysctl("ipv4", &link.name, "ignore_routes_with_linkdown", ignore);
        }
        if !link.up {
            self.netlink.set_up(index, true)?;
        }
        let had_carrier = self.links.get(&index).is_some_and(|managed| managed.link.carrier);
        // Seeds the DHCP client differently on each link.
        let seed = mac.iter().fold(self.config.seed ^ u64::from(index), |seed, byte| {
            seed << 8 ^ seed >> 56 ^ u64::from(*byte)
        });
        let managed = self.links.entry(index).or_insert_with(|| ManagedLink {
            link: link.clone(),
            mac,
            is_usb: is_usb(&link.name),
            since: now,
            addressing,
            metric,
            client: Client::new(seed),
            socket: None,
            renewal_socket: None,
            routes: Vec::new(),
            has_static_addresses: false,
            advertised: Vec::new(),
            lease_wait: LeaseWait::Until(now.saturating_add(LEASE_TIMEOUT)),
        });
        // A bond inherits the MAC address of its first member.
        managed.link = link.clone();
        managed.mac = mac;
        if link.carrier != had_carrier {
            managed.since = now;
        }
        if link.carrier && !had_carrier && managed.lease_wait != LeaseWait::Leased {
            managed.lease_wait = LeaseWait::Until(now.saturating_add(LEASE_TIMEOUT));
        }
        let uses_dhcp = managed.addressing.dhcp;
        let static_result = managed.apply_static(&mut self.netlink);
        match (had_carrier, link.carrier) {
            (false, true) if uses_dhcp => self.step_client(index, now, Event::LinkUp),
            (true, false) if uses_dhcp => self.step_client(index, now, Event::LinkDown),
            _ => {}
        }
        static_result
    }

    /// Passes all pending DHCP replies on an interface to its client.
    fn receive(&mut self, index: u32, now: Duration) {
        loop {
            let Some(managed) = self.links.get_mut(&index) else { return };
            let Some(socket) = &managed.socket else { return };
            match socket.receive() {
                Ok(Some(frame)) => {
                    if let Some(message) = message::decode(managed.mac, &frame) {
                        self.step_client(index, now, Event::received(message));
                    }
                }
                Ok(None) => return,
                // The link went down under the socket; the kernel will announce it.
                Err(_) => managed.socket = None,
            }
        }
    }

    /// Passes an event to an interface's DHCP client and performs the resulting actions. The sockets are open only
    /// while the client expects a reply.
    fn step_client(&mut self, index: u32, now: Duration, event: Event) {
        let Some(managed) = self.links.get_mut(&index) else { return };
        let mut actions = Vec::new();
        managed.client.step(now, event, &mut actions);
        if managed.client.is_listening() && managed.socket.is_none() {
            match PacketSocket::open(index) {
                Ok(socket) => managed.socket = Some(socket),
                Err(error) => report_error(&error),
            }
        }
        for action in actions {
            if let Err(error) = self.apply(index, &action) {
                report_error(&error);
            }
        }
        if let Some(managed) = self.links.get_mut(&index)
            && !managed.client.is_listening()
        {
            managed.socket = None;
            managed.renewal_socket = None;
        }
    }

    /// Performs one action of an interface's DHCP client. A leased address is announced with a gratuitous ARP.
    fn apply(&mut self, index: u32, action: &Action) -> Result<(), NetlinkError> {
        match action {
            Action::Send(outgoing) => {
                // Treat a send error as packet loss: the client retransmits.
                let _ = self.send(index, outgoing);
                Ok(())
            }
            Action::Configure(lease) => {
                if let Some(managed) = self.links.get(&index)
                    && let (Some(socket), IpAddr::V4(address)) =
                        (&managed.socket, lease.address.address)
                {
                    let _ = socket.send(&message::announcement(managed.mac, address));
                }
                self.apply_lease(index, lease)
            }
            Action::Release(lease) => self.netlink.delete_address(index, lease.address),
        }
    }

    /// Sends a DHCP message, either by UDP unicast or as a raw broadcast frame.
    fn send(&mut self, index: u32, outgoing: &Outgoing) -> io::Result<()> {
        let hostname = self.config.hostname.as_deref();
        let Some(managed) = self.links.get_mut(&index) else { return Ok(()) };
        if let Some((address, server)) = outgoing.unicast_addresses() {
            let datagram = message::datagram(managed.mac, hostname, outgoing);
            let socket = match managed.renewal_socket.take() {
                Some(socket) => socket,
                None => UdpSocket::bind((address, CLIENT_PORT))?,
            };
            let sent = socket.send_to(&datagram, (server, SERVER_PORT));
            managed.renewal_socket = Some(socket);
            return sent.map(drop);
        }
        let frame = message::broadcast(managed.mac, hostname, outgoing);
        managed.socket.as_ref().map_or(Ok(()), |socket| socket.send(&frame))
    }

    /// Applies a DHCP lease's MTU, address and routes to an interface. Ignores leased routes into the pod and Service
    /// CIDRs, and those of an automatically detected management network.
    fn apply_lease(&mut self, index: u32, lease: &Lease) -> Result<(), NetlinkError> {
        let is_automatic = self.is_automatic();
        let Some(managed) = self.links.get_mut(&index) else { return Ok(()) };
        let mtu = managed.addressing.mtu.or(lease.mtu.map(u32::from));
        if let Some(mtu) = mtu
            && mtu != managed.link.mtu
        {
            self.netlink.set_mtu(index, mtu)?;
        }
        self.netlink.add_address(index, lease.address)?;
        // A more specific route would divert pod traffic from the overlay tunnel.
        let is_into_cluster = |route: &StaticRoute| {
            self.config.cluster.iter().any(|range| {
                range.contains(route.destination.address)
                    && range.prefix_length <= route.destination.prefix_length
            })
        };
        let is_management =
            is_automatic && Scope::from_lease(lease, managed.is_usb) == Scope::Management;
        let leased = lease.routes.iter().filter(|route| !is_management && !is_into_cluster(route));
        let desired: Vec<_> = leased.chain(&managed.addressing.routes).copied().collect();
        let routes = kernel_routes(index, managed.metric, &[lease.address], &desired);
        let previous_routes = std::mem::replace(&mut managed.routes, routes.clone());
        // The kernel deletes the routes of a removed address, but a renewal can change the routes while keeping the
        // address.
        for obsolete in previous_routes.iter().filter(|route| !routes.contains(route)) {
            self.netlink.delete_route(obsolete)?;
        }
        routes.iter().try_for_each(|route| self.netlink.replace_route(route))
    }
}

fn is_usb(link: &str) -> bool {
    let bus = std::fs::read_link(format!("/sys/class/net/{link}/device/subsystem"));
    bus.is_ok_and(|bus| bus.ends_with("usb"))
}

fn set_sysctl(family: &str, link: &str, name: &str, value: &str) {
    let file = format!("/proc/sys/net/{family}/conf/{link}/{name}");
    match std::fs::write(&file, value) {
        // Without the file the link lacks the IP family.
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            report(&Report::Warning(format!("{file}: {error}")));
        }
        Ok(()) | Err(_) => {}
    }
}

pub(super) fn report_error(error: &dyn std::error::Error) {
    report(&Report::Warning(format_chain(error)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_wait_times_out_and_restarts_after_lease_loss() {
        let at = Duration::from_secs;
        let waiting = LeaseWait::Leased.next(at(100), false);
        assert_eq!(waiting.next(at(114), false).end(), Some(at(115)));
        assert_eq!(waiting.next(at(101), true), LeaseWait::Leased);
        assert_eq!(waiting.next(at(115), false).next(at(200), false), LeaseWait::TimedOut);
    }
}
