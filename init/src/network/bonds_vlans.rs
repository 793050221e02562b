//! Creation of the configured bonds and VLANs from the available NICs. [`super::links`] assigns their addresses and
//! routes.

use podium_init::config::{Addressing, LinkKind, Network};
use podium_init::hardware::{NetworkPort, is_part_of_another_nic};
use podium_link::netlink::{Link, Netlink, NetlinkError};

use super::links::report_error;

/// Default MTU of an unconfigured NIC.
const ETHERNET_MTU: u32 = 1500;

/// An interface index and its desired IP configuration.
pub(super) type DesiredLink = (u32, Addressing);

/// Creates the configured bonds and VLANs where possible, and returns the interface index and addressing of each link
/// that exists, in config order. Without configured links, every NIC uses DHCP. An error on one NIC is reported and
/// does not affect other links.
///
/// `pinned_macs` has, for each configured link, the MAC addresses of the NICs that it has used before.
pub(super) fn build(
    netlink: &mut Netlink,
    network: &Network,
    pinned_macs: &[Vec<String>],
) -> Result<Vec<DesiredLink>, NetlinkError> {
    let kernel_links = netlink.links()?;
    let physical = || kernel_links.iter().filter(|link| is_port(link));
    if network.links.is_empty() {
        let dhcp = Addressing { dhcp: true, ..Addressing::default() };
        return Ok(physical().map(|link| (link.index, dhcp.clone())).collect());
    }
    let ports: Vec<NetworkPort> =
        physical().filter_map(|link| NetworkPort::named(&link.name)).collect();
    let find_kernel_link = |port: &NetworkPort| physical().find(|link| link.name == port.name);
    let report_failure =
        |result: Result<(), NetlinkError>| result.unwrap_or_else(|error| report_error(&error));
    let mut indexes: Vec<Option<u32>> = Vec::new();
    for (configured, ports) in network.links.iter().zip(network.assign(&ports, pinned_macs)) {
        let kernel_link = match configured.kind {
            LinkKind::Port(_) => ports.first().and_then(|port| find_kernel_link(port)).cloned(),
            LinkKind::Bond { mode, .. } => {
                report_failure(netlink.add_bond(&configured.name, mode));
                let bond = netlink.link(&configured.name)?;
                if let Some(bond) = &bond {
                    let unbonded = ports.into_iter().filter(|port| !port.is_bonded);
                    for member in unbonded.filter_map(find_kernel_link) {
                        report_failure(netlink.join_bond(member.index, bond.index));
                    }
                }
                bond
            }
            LinkKind::Vlan { id, parent } => {
                if let Some(Some(parent_index)) = indexes.get(parent) {
                    report_failure(netlink.add_vlan(&configured.name, *parent_index, id));
                }
                netlink.link(&configured.name)?
            }
        };
        // Set the MTU before creating child links, whose MTU cannot exceed their parent's.
        if let (Some(kernel_link), Some(mtu)) = (&kernel_link, configured.addressing.mtu)
            && kernel_link.mtu != mtu
        {
            report_failure(netlink.set_mtu(kernel_link.index, mtu));
        }
        indexes.push(kernel_link.map(|kernel_link| kernel_link.index));
    }
    let links = indexes.into_iter().zip(&network.links);
    Ok(links
        .filter_map(|(index, configured)| Some((index?, configured.addressing.clone())))
        .collect())
}

/// Removes a previous config's links and addresses, so that the new config behaves as it will after a reboot.
pub(super) fn clear(netlink: &mut Netlink) -> Result<(), NetlinkError> {
    let present = netlink.links()?;
    for link in present.iter().filter(|link| matches!(link.kind.as_deref(), Some("bond" | "vlan")))
    {
        netlink.delete_link(link.index)?;
    }
    for port in present.iter().filter(|link| is_port(link)) {
        // Setting a link down also removes its routes and IPv6 addresses.
        netlink.set_up(port.index, false)?;
        for address in netlink.addresses(port.index)? {
            netlink.delete_address(port.index, address)?;
        }
        if port.mtu != ETHERNET_MTU {
            netlink.set_mtu(port.index, ETHERNET_MTU)?;
        }
    }
    Ok(())
}

/// Virtual links (bridges, veths, overlays) belong to the node.
pub(super) fn is_port(link: &Link) -> bool {
    link.ethernet && link.kind.is_none() && !is_part_of_another_nic(&link.name)
}
