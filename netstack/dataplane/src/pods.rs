//! Pod network attachment, the counterpart of the CNI `ptp` plugin: a veth pair, one pod address per IP family, and a
//! host route to each.
//!
//! There is no bridge, so pods share no broadcast domain. The IPv4 gateway is the node's own pod address, for which the
//! kernel answers ARP on every interface. NDP does not work that way, so every interface has `fe80::1`. Both ends get
//! static neighbour entries, because NDP is unavailable until duplicate address detection completes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::BorrowedFd;

use podium_link::Cidr;
use podium_link::netlink::{Link, Neighbour, NeighbourTable, Netlink, NetlinkError, Route};

use crate::ip_family::{Family, FamilyConfig, host_prefix};
use crate::{DataplaneError, NODE_LINK};

pub(crate) const LINK_PREFIX: &str = "veth";
const IPV6_GATEWAY: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1));
const LINK_LOCAL: Cidr = Cidr { address: IPV6_GATEWAY, prefix_length: 64 };
/// The link's name inside the pod.
const POD_LINK: &str = "eth0";

/// The parameters for attaching a pod to the network.
#[derive(Clone, Copy, Debug)]
pub struct PodLink<'a> {
    /// The link's name on the node, from [`link_name`].
    pub name: &'a str,
    /// The pod's network namespace.
    pub namespace: BorrowedFd<'a>,
    /// The pod's addresses from the node's pod CIDRs, at most one per IP family.
    pub addresses: &'a [IpAddr],
}

/// The name of a pod's host-side veth. Interface names are limited to 15 bytes, so it uses the first digits of the
/// random UID (RFC 9562, version 4).
#[must_use]
pub fn link_name(pod_uid: &str) -> String {
    let digits = pod_uid.chars().filter(char::is_ascii_alphanumeric).take(11);
    LINK_PREFIX.chars().chain(digits).collect()
}

/// Creates the interface that holds the node's pod address and the DNS address. Its routes make that pod address the
/// source of host traffic to pods and Services.
pub(crate) fn ensure_node_link(
    netlink: &mut Netlink,
    config: &FamilyConfig,
) -> Result<(), DataplaneError> {
    let node_address = config.node_address();
    netlink.add_dummy(NODE_LINK)?;
    let link = find(netlink, NODE_LINK)?.index;
    netlink.set_up(link, true)?;
    for address in [node_address].into_iter().chain(config.dns) {
        netlink.add_address(link, host_prefix(address))?;
    }
    for destination in [config.services, config.cluster_pods] {
        netlink.replace_route(&route(destination.network(), None, link, Some(node_address)))?;
    }
    Ok(())
}

/// Reads the cluster CIDRs that have a route: the routed ranges that contain the node's pod CIDR.
fn routed_networks(
    netlink: &mut Netlink,
    config: &FamilyConfig,
) -> Result<Vec<Cidr>, DataplaneError> {
    let link = find(netlink, NODE_LINK)?.index;
    let routes = netlink.routes()?.into_iter().filter(|route| route.link == link);
    let ranges = routes.map(|route| route.destination);
    Ok(ranges.filter(|range| range.contains(config.node_pods.address)).collect())
}

/// Returns the cluster CIDR that a previous process routed, if that CIDR is larger than the configured one.
pub(crate) fn routed_network(
    netlink: &mut Netlink,
    config: &FamilyConfig,
) -> Result<Cidr, DataplaneError> {
    let networks = routed_networks(netlink, config)?.into_iter();
    Ok(networks.min_by_key(|range| range.prefix_length).unwrap_or(config.cluster_pods))
}

/// Routes host traffic to the configured cluster CIDR and removes the routes of previous ones.
pub(crate) fn route_network(
    netlink: &mut Netlink,
    config: &FamilyConfig,
) -> Result<(), DataplaneError> {
    let before = routed_networks(netlink, config)?.into_iter().collect();
    route_ranges(netlink, config, &before, &BTreeSet::from([config.cluster_pods.network()]))
}

/// The additional Service CIDRs routed by a previous process.
pub(crate) fn routed_services(
    netlink: &mut Netlink,
    config: &FamilyConfig,
) -> Result<BTreeSet<Cidr>, DataplaneError> {
    let link = find(netlink, NODE_LINK)?.index;
    let configured = [config.services, LINK_LOCAL].map(Cidr::network);
    let routes = netlink.routes()?.into_iter().filter(|route| route.link == link);
    // Skip the interface's other routes: to single addresses, to the cluster's pods, and to the configured ranges.
    let is_additional = |range: &Cidr| {
        Family::from_address(range.address) == config.family()
            && *range != host_prefix(range.address)
            && !range.contains(config.node_pods.address)
            && !configured.contains(range)
    };
    Ok(routes.map(|route| route.destination).filter(is_additional).collect())
}

/// Adds host routes for new ranges and deletes those of removed ranges.
pub(crate) fn route_ranges(
    netlink: &mut Netlink,
    config: &FamilyConfig,
    before: &BTreeSet<Cidr>,
    after: &BTreeSet<Cidr>,
) -> Result<(), DataplaneError> {
    let node_address = config.node_address();
    let link = find(netlink, NODE_LINK)?.index;
    for range in after {
        netlink.replace_route(&route(range.network(), None, link, Some(node_address)))?;
    }
    for range in before.difference(after) {
        netlink.delete_route(&route(range.network(), None, link, Some(node_address)))?;
    }
    Ok(())
}

/// Creates and configures a pod's veth pair. `node_addresses` holds the node's address for each pod address, in the
/// same order.
pub(crate) fn attach(
    netlink: &mut Netlink,
    pod: &PodLink<'_>,
    node_addresses: &[IpAddr],
    mtu_bytes: u32,
) -> Result<(), DataplaneError> {
    let routes = if netlink.link(pod.name)?.is_some() { netlink.routes()? } else { Vec::new() };
    netlink.add_veth(pod.name, POD_LINK, pod.namespace, mtu_bytes)?;
    let outside = find(netlink, pod.name)?;
    netlink.set_up(outside.index, true)?;
    set_mtu(netlink, pod.name, pod.namespace, mtu_bytes)?;
    // The host route is added last, so the pod has received every routed address. gVisor moves its address to its own
    // network stack, and the kernel would reset the sandbox's connections if it got the address back.
    let is_routed = |address| {
        routes
            .iter()
            .any(|route| route.link == outside.index && route.destination == host_prefix(address))
    };
    let pairs = pod.addresses.iter().copied().zip(node_addresses.iter().copied());
    let missing: Vec<_> = pairs.filter(|(address, _)| !is_routed(*address)).collect();
    let inside = in_namespace(pod.name, pod.namespace, || configure_inside(&missing, &outside))?;
    netlink.sync_carrier(outside.index)?;
    // IPv4 comes last, so that an interrupted attachment does not look like that of an IPv4-only pod.
    for (&address, &node_address) in pod.addresses.iter().zip(node_addresses).rev() {
        match Family::from_address(address) {
            Family::V4 => enable_route_localnet(pod.name)?,
            Family::V6 => {
                netlink.add_address(outside.index, LINK_LOCAL)?;
                add_static_neighbour(netlink, outside.index, address, &inside)?;
            }
        }
        netlink.replace_route(&route(
            host_prefix(address),
            None,
            outside.index,
            Some(node_address),
        ))?;
    }
    Ok(())
}

/// Connects a network namespace that is no pod's. It gets `address`, and `gateway` as its next hop.
pub(crate) fn attach_namespace(
    netlink: &mut Netlink,
    (name, mtu_bytes): (&str, u32),
    namespace: BorrowedFd<'_>,
    (address, gateway): (IpAddr, IpAddr),
) -> Result<(), DataplaneError> {
    netlink.add_veth(name, POD_LINK, namespace, mtu_bytes)?;
    let outside = find(netlink, name)?;
    netlink.set_up(outside.index, true)?;
    in_namespace(name, namespace, || configure_inside(&[(address, gateway)], &outside))?;
    netlink.sync_carrier(outside.index)?;
    Ok(netlink.replace_route(&route(host_prefix(address), None, outside.index, None))?)
}

/// Enables `route_localnet`, so that host ports work on 127.0.0.1. An nftables rule prevents the pod from exploiting
/// it.
fn enable_route_localnet(name: &str) -> Result<(), DataplaneError> {
    let setting = format!("/proc/sys/net/ipv4/conf/{name}/route_localnet");
    std::fs::write(&setting, "1").map_err(|error| DataplaneError::Setting(setting, error))
}

/// Adds a static neighbour entry for the other end of a veth pair.
fn add_static_neighbour(
    netlink: &mut Netlink,
    link: u32,
    address: IpAddr,
    other: &Link,
) -> Result<(), NetlinkError> {
    let unknown = || {
        NetlinkError::InvalidReply(format!("looking for the hardware address of {}", other.name))
    };
    let neighbour = Neighbour { address, mac: other.mac.ok_or_else(unknown)? };
    netlink.replace_neighbour(link, NeighbourTable::Addresses, &neighbour)
}

/// Sets the MTU on both ends of a pod's veth pair. The host end is changed last, so that a partial update is detected
/// and retried. Returns whether the MTU changed.
pub(crate) fn set_mtu(
    netlink: &mut Netlink,
    name: &str,
    namespace: BorrowedFd<'_>,
    mtu_bytes: u32,
) -> Result<bool, DataplaneError> {
    let link = find(netlink, name)?;
    if link.mtu == mtu_bytes {
        return Ok(false);
    }
    in_namespace(name, namespace, || {
        let mut netlink = Netlink::open()?;
        let link = find(&mut netlink, POD_LINK)?.index;
        netlink.set_mtu(link, mtu_bytes)
    })?;
    netlink.set_mtu(link.index, mtu_bytes)?;
    Ok(true)
}

fn find(netlink: &mut Netlink, name: &str) -> Result<Link, NetlinkError> {
    netlink
        .link(name)?
        .ok_or_else(|| NetlinkError::InvalidReply(format!("looking for the link {name}")))
}

fn route(destination: Cidr, gateway: Option<IpAddr>, link: u32, source: Option<IpAddr>) -> Route {
    Route { destination, gateway, link, preferred_source: source, metric: 0, onlink: false }
}

/// Configures the pod's end of the veth pair and returns that link. `addresses` pairs each pod address with the node's
/// address.
fn configure_inside(addresses: &[(IpAddr, IpAddr)], outside: &Link) -> Result<Link, NetlinkError> {
    let mut netlink = Netlink::open()?;
    let link = find(&mut netlink, POD_LINK)?;
    netlink.set_up(link.index, true)?;
    for &(address, node) in addresses {
        netlink.add_address(link.index, host_prefix(address))?;
        let family = Family::from_address(address);
        let gateway = match family {
            Family::V4 => {
                netlink.replace_route(&route(host_prefix(node), None, link.index, None))?;
                node
            }
            Family::V6 => {
                add_static_neighbour(&mut netlink, link.index, IPV6_GATEWAY, outside)?;
                IPV6_GATEWAY
            }
        };
        netlink.replace_route(&route(family.default_route(), Some(gateway), link.index, None))?;
    }
    Ok(link)
}

/// Runs `work` in the pod's network namespace, on a dedicated thread because `setns` affects the whole thread.
fn in_namespace<T: Send>(
    name: &str,
    namespace: BorrowedFd<'_>,
    work: impl FnOnce() -> Result<T, NetlinkError> + Send,
) -> Result<T, DataplaneError> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    let entered = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            move_into_link_name_space(namespace, Some(LinkNameSpaceType::Network))?;
            Ok::<_, rustix::io::Errno>(work())
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    let failed =
        |error: rustix::io::Errno| DataplaneError::Namespace(name.to_owned(), error.into());
    Ok(entered.map_err(failed)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn veth_names_are_short_and_distinct() {
        let one = link_name("0b1a1a6e-3f0e-4a57-9f0c-0f3f6e9f1a2b");
        assert_eq!(one, "veth0b1a1a6e3f0");
        assert!(one.len() <= 15);
        assert_ne!(one, link_name("1b1a1a6e-3f0e-4a57-9f0c-0f3f6e9f1a2b"));
    }
}
