//! Validated `machine.network:` section of the config, and assignment of NICs to the configured links.

use std::net::IpAddr;

use podium_link::netlink::BondMode;
use podium_link::routes::StaticRoute;
use serde::{Deserialize, Serialize};

use super::machine::matches_optional_glob;
use super::{Cidr, OffloadRule};
use crate::hardware::NetworkPort;

/// A machine's network configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Links in order of route priority. If empty, every NIC uses DHCP.
    pub links: Vec<Link>,
    /// DNS servers, in order. If empty, those from DHCP are used.
    pub nameservers: Vec<IpAddr>,
    /// Offloads to turn off. Every rule that selects a NIC applies to it.
    pub offloads: Vec<OffloadRule>,
}

/// A configured network interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Name of a bond or VLAN. A NIC keeps its kernel name, so for a NIC this is only an optional alias for VLANs to
    /// refer to.
    pub name: String,
    pub kind: LinkKind,
    pub addressing: Addressing,
}

/// Type of a network interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkKind {
    /// The first NIC that matches the selector.
    Port(PortMatch),
    /// A bond of all matching NICs.
    Bond {
        mode: BondMode,
        /// NIC selectors; never empty.
        ports: Vec<PortMatch>,
    },
    /// A tagged VLAN on another link.
    Vlan {
        /// 1 to 4094.
        id: u16,
        /// Index of the parent link, which precedes this one.
        parent: usize,
    },
}

/// NIC selector. Each field is a glob, and a NIC must match all that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMatch {
    /// See [`NetworkPort::name`].
    pub name: Option<String>,
    /// In lower case.
    pub mac: Option<String>,
    /// See [`NetworkPort::driver`].
    pub driver: Option<String>,
    /// See [`NetworkPort::pci`].
    pub pci: Option<String>,
}

/// IP configuration of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addressing {
    /// Whether to use DHCPv4.
    pub dhcp: bool,
    /// Static addresses with prefix lengths.
    pub addresses: Vec<Cidr>,
    /// Static routes, including any default route.
    pub routes: Vec<StaticRoute>,
    /// In bytes.
    pub mtu: Option<u32>,
}

impl PortMatch {
    pub(super) fn selects(&self, port: &NetworkPort) -> bool {
        matches_optional_glob(self.name.as_deref(), &port.name) && self.selects_hardware(port)
    }

    fn selects_hardware(&self, port: &NetworkPort) -> bool {
        matches_optional_glob(self.mac.as_deref(), &port.mac)
            && matches_optional_glob(self.driver.as_deref(), &port.driver)
            && matches_optional_glob(self.pci.as_deref(), &port.pci)
    }
}

impl Network {
    /// Returns the NICs of each link, in link order. `pins` has the MAC addresses that each link has used before. A
    /// link keeps the first of those NICs that is present, even if its name has changed. Every other NIC goes to the
    /// first link that selects it.
    pub fn assign<'a>(
        &self,
        ports: &'a [NetworkPort],
        pins: &[Vec<String>],
    ) -> Vec<Vec<&'a NetworkPort>> {
        let mut free: Vec<&NetworkPort> = ports.iter().collect();
        let mut assigned = vec![Vec::new(); self.links.len()];
        let is_unique = |mac: &&String| ports.iter().filter(|port| port.mac == **mac).count() == 1;
        // First, links keep their pinned NICs.
        for ((link, link_ports), macs) in self.links.iter().zip(&mut assigned).zip(pins) {
            let LinkKind::Port(selector) = &link.kind else { continue };
            let find_free = |mac: &String| {
                free.iter().position(|port| port.mac == *mac && selector.selects_hardware(port))
            };
            if let Some(position) = macs.iter().filter(is_unique).find_map(find_free) {
                link_ports.push(free.remove(position));
            }
        }
        // Then the remaining links select among the free NICs.
        for (link, link_ports) in self.links.iter().zip(&mut assigned) {
            if !link_ports.is_empty() {
                continue;
            }
            let (selectors, count_max) = match &link.kind {
                LinkKind::Port(selector) => (std::slice::from_ref(selector), 1),
                LinkKind::Bond { ports, .. } => (ports.as_slice(), usize::MAX),
                LinkKind::Vlan { .. } => continue,
            };
            let is_selected =
                |port: &mut &NetworkPort| selectors.iter().any(|selector| selector.selects(port));
            link_ports.extend(free.extract_if(.., is_selected).take(count_max));
        }
        assigned
    }

    /// Returns an error message for the first link that matches no NIC, listing the available NICs. `pins` is as for
    /// [`Self::assign`].
    pub fn unmatched_link(&self, ports: &[NetworkPort], pins: &[Vec<String>]) -> Option<String> {
        let mut links = self.links.iter().zip(self.assign(ports, pins));
        let index = links.position(|(link, link_ports)| {
            link_ports.is_empty() && !matches!(link.kind, LinkKind::Vlan { .. })
        })?;
        let available: Vec<String> = ports.iter().map(ToString::to_string).collect();
        Some(format!(
            "machine.network.links[{index}]: matches no NIC; available: {}",
            available.join(", ")
        ))
    }
}
