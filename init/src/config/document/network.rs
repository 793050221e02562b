//! YAML schema of the config's `machine.network:` section.

use serde::{Deserialize, Serialize};

/// Network settings: either the short form for one interface, or `links`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Network {
    /// Use DHCP on every NIC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dhcp: Option<bool>,
    /// Interface for the static address, such as `eth0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
    /// Static address, such as `10.0.2.15/24`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Default gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// DNS servers. Defaults to those from DHCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    /// Interfaces, bonds and VLANs, in order of route priority.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
    /// NIC offloads to turn off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offloads: Vec<OffloadRule>,
}

/// Offloads to turn off on some NICs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct OffloadRule {
    /// NIC selector. The rule applies to every matching NIC, and by default to all.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub port: Option<Port>,
    /// The offloads, by their names in ethtool: `rx`, `tx`, `sg`, `tso`, `gso`, `gro`, `lro`, `rxvlan` or `txvlan`.
    pub disable: Vec<String>,
}

/// A network interface. Set exactly one of `match`, `bond` and `vlan`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Link {
    /// Name of the bond or VLAN, or the name by which a VLAN refers to this link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// NIC selector. The first matching NIC is used.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub port: Option<Port>,
    /// Bond several NICs into one link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bond: Option<Bond>,
    /// A tagged VLAN on a link listed earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<Vlan>,
    /// Use DHCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dhcp: Option<bool>,
    /// Static addresses, such as `10.0.2.15/24`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// Default gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// Static routes through this link.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
    /// MTU in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
}

/// NIC selector. A NIC must match every field that is set. `*` matches any characters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Port {
    /// Interface name, such as `eth0`. The kernel's numbering may change between boots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// MAC address, such as `52:54:00:12:34:56`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Kernel driver, such as `ixgbe`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub driver: Option<String>,
    /// PCI address, such as `0000:03:00.1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci: Option<String>,
}

/// Bond settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Bond {
    /// `active-backup`, `802.3ad` or `balance-xor`.
    pub mode: String,
    /// NIC selectors. Every NIC that matches one of them joins the bond.
    pub links: Vec<Port>,
}

/// VLAN settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Vlan {
    /// VLAN ID, from 1 to 4094.
    pub id: u16,
    /// The `name` of an earlier link.
    pub link: String,
}

/// A static route.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Route {
    /// Destination network, such as `10.8.0.0/16`.
    pub to: String,
    /// Next hop. Omit it for an on-link network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
}
