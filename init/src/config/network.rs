//! `machine.network:` as programs use it, and which of a machine's ports each of its links means.

use std::net::IpAddr;

use podium_link::netlink::BondMode;
use podium_link::routes::StaticRoute;
use serde::{Deserialize, Serialize};

use super::Cidr;
use super::machine::fits;
use crate::hardware::NetworkPort;

/// How the machine is connected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// In the order in which their routes win. Without any, every port asks a DHCP server.
    pub links: Vec<Link>,
    /// DNS servers, in order; without any, those that DHCP names.
    pub nameservers: Vec<IpAddr>,
}

/// One link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// What a bond or a VLAN is called. A port keeps the kernel's name; this one is for VLANs to name it by, and may be empty.
    pub name: String,
    /// What it is made of.
    pub kind: LinkKind,
    /// What it is given.
    pub addressing: Addressing,
}

/// What a link is made of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkKind {
    /// The first port that is meant.
    Port(PortMatch),
    /// All ports that are.
    Bond {
        /// How it uses them.
        mode: BondMode,
        /// At least one.
        ports: Vec<PortMatch>,
    },
    /// The frames of another link that have a tag.
    Vlan {
        /// 1 to 4094.
        id: u16,
        /// Its place among the links, which is before this one.
        parent: usize,
    },
}

/// Which ports are meant: those of which all is true that is said. Each is a glob.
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

/// What a link is given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addressing {
    /// Whether it asks a DHCPv4 server.
    pub dhcp: bool,
    /// Fixed addresses, with their prefixes.
    pub addresses: Vec<Cidr>,
    /// What is reached through it; a default route is one of them.
    pub routes: Vec<StaticRoute>,
    /// In bytes.
    pub mtu: Option<u32>,
}

impl PortMatch {
    fn means(&self, port: &NetworkPort) -> bool {
        fits(self.name.as_deref(), &port.name)
            && fits(self.mac.as_deref(), &port.mac)
            && fits(self.driver.as_deref(), &port.driver)
            && fits(self.pci.as_deref(), &port.pci)
    }
}

impl Network {
    /// The ports of each link, in the links' order. A port belongs to the first link that means it.
    pub fn assign<'a>(&self, ports: &'a [NetworkPort]) -> Vec<Vec<&'a NetworkPort>> {
        let mut free: Vec<&NetworkPort> = ports.iter().collect();
        let of = |link: &Link| {
            let (wanted, most) = match &link.kind {
                LinkKind::Port(wanted) => (std::slice::from_ref(wanted), 1),
                LinkKind::Bond { ports, .. } => (ports.as_slice(), usize::MAX),
                LinkKind::Vlan { .. } => return Vec::new(),
            };
            let is_meant = |port: &mut &NetworkPort| wanted.iter().any(|it| it.means(port));
            free.extract_if(.., is_meant).take(most).collect()
        };
        self.links.iter().map(of).collect()
    }

    /// The first link that this machine has no port for, and what it has.
    pub fn lack(&self, ports: &[NetworkPort]) -> Option<String> {
        let mut links = self.links.iter().zip(self.assign(ports));
        let at = links.position(|(link, its)| {
            its.is_empty() && !matches!(link.kind, LinkKind::Vlan { .. })
        })?;
        let all: Vec<String> = ports.iter().map(ToString::to_string).collect();
        Some(format!("machine.network.links[{at}]: means no port; there are {}", all.join(", ")))
    }
}
