//! The types that the machine config uses. Outside Linux, where only the CLI runs, they are the whole `netlink` module.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Cidr;

/// The alias of a veth that serves as a native machine's NIC. Such a link has no kind, like hardware.
pub const NIC_ALIAS: &str = "podium-nic";

/// A unicast route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Prefix length 0 is the default route.
    pub destination: Cidr,
    /// The next hop; `None` for a directly connected network.
    pub gateway: Option<IpAddr>,
    /// The link's index.
    pub link: u32,
    pub preferred_source: Option<IpAddr>,
    /// Lower wins; 0 selects the IP family's default.
    pub metric: u32,
    /// Treats the gateway as directly reachable even if it is outside the interface's subnets.
    pub onlink: bool,
}

/// A Linux bonding mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BondMode {
    /// One active member; needs no switch configuration.
    ActiveBackup,
    /// Link aggregation negotiated with the switch (IEEE 802.3ad).
    Lacp,
    /// Hash-based balancing; needs static aggregation on the switch.
    BalanceXor,
}
