//! Validated `machine.network.offloads`: the NIC offloads that a config turns off.

use serde::{Deserialize, Serialize};

use super::PortMatch;
use crate::hardware::{NetworkPort, matches};

/// Offloads to turn off on all NICs that match a selector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffloadRule {
    pub port: PortMatch,
    pub disable: Vec<Offload>,
}

/// A group of kernel features that `ethtool --features` has a short name for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Offload {
    RxChecksum,
    TxChecksum,
    ScatterGather,
    Tso,
    Gso,
    Gro,
    Lro,
    RxVlan,
    TxVlan,
}

impl OffloadRule {
    pub fn selects(&self, port: &NetworkPort) -> bool {
        self.port.selects(port)
    }
}

impl Offload {
    pub const ALL: [Self; 9] = [
        Self::RxChecksum,
        Self::TxChecksum,
        Self::ScatterGather,
        Self::Tso,
        Self::Gso,
        Self::Gro,
        Self::Lro,
        Self::RxVlan,
        Self::TxVlan,
    ];

    /// The name in the config and in ethtool.
    pub fn name(self) -> &'static str {
        match self {
            Self::RxChecksum => "rx",
            Self::TxChecksum => "tx",
            Self::ScatterGather => "sg",
            Self::Tso => "tso",
            Self::Gso => "gso",
            Self::Gro => "gro",
            Self::Lro => "lro",
            Self::RxVlan => "rxvlan",
            Self::TxVlan => "txvlan",
        }
    }

    /// Whether the kernel feature with this name belongs to the group.
    pub fn includes(self, feature: &str) -> bool {
        let glob = match self {
            Self::RxChecksum => "rx-checksum",
            Self::TxChecksum => "tx-checksum-*",
            Self::ScatterGather => "tx-scatter-gather*",
            Self::Tso => "tx-tcp*-segmentation",
            Self::Gso => "tx-generic-segmentation",
            Self::Gro => "rx-gro",
            Self::Lro => "rx-lro",
            Self::RxVlan => "rx-vlan-hw-parse",
            Self::TxVlan => "tx-vlan-hw-insert",
        };
        matches(glob, feature)
    }
}
