//! Links that stand on others: bonds and VLANs.

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    self, InfoBond, InfoData, InfoKind, InfoVlan, LinkAttribute, LinkInfo, LinkMessage,
};
use serde::{Deserialize, Serialize};

use super::{EEXIST, Netlink, NetlinkError};

/// How often a bond looks whether its links carry, in milliseconds. The kernel's default is never; its manual advises this.
const CARRIER_WATCH: u32 = 100;

/// How a bond uses its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BondMode {
    /// One at a time; the switch need not know.
    ActiveBackup,
    /// All, as agreed with the switch (IEEE 802.3ad).
    Lacp,
    /// All, by the addresses of a packet; the switch is told by hand.
    BalanceXor,
}

impl Netlink {
    /// Makes a bond without links; one of that name is kept.
    ///
    /// # Errors
    /// [`NetlinkError`].
    pub fn add_bond(&mut self, name: &str, mode: BondMode) -> Result<(), NetlinkError> {
        let mode = match mode {
            BondMode::ActiveBackup => link::BondMode::ActiveBackup,
            BondMode::Lacp => link::BondMode::Ieee8023Ad,
            BondMode::BalanceXor => link::BondMode::BalanceXor,
        };
        let data = InfoData::Bond(vec![InfoBond::Mode(mode), InfoBond::MiiMon(CARRIER_WATCH)]);
        self.add_stacked(name, None, InfoKind::Bond, data)
    }

    /// Makes a link for the frames of `parent` that have this tag; one of that name is kept.
    ///
    /// # Errors
    /// [`NetlinkError`].
    pub fn add_vlan(&mut self, name: &str, parent: u32, id: u16) -> Result<(), NetlinkError> {
        self.add_stacked(name, Some(parent), InfoKind::Vlan, InfoData::Vlan(vec![InfoVlan::Id(id)]))
    }

    /// Puts a link into a bond, which switches it on.
    ///
    /// # Errors
    /// [`NetlinkError`].
    pub fn join_bond(&mut self, index: u32, bond: u32) -> Result<(), NetlinkError> {
        self.set_up(index, false)?;
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::Controller(bond));
        let doing = format!("putting link {index} into the bond {bond}");
        self.call(RouteNetlinkMessage::SetLink(message), NLM_F_ACK, &doing).map(drop)
    }

    fn add_stacked(
        &mut self,
        name: &str,
        parent: Option<u32>,
        kind: InfoKind,
        data: InfoData,
    ) -> Result<(), NetlinkError> {
        let doing = format!("making the {kind} {name}");
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.extend(parent.map(LinkAttribute::Link));
        let info = vec![LinkInfo::Kind(kind), LinkInfo::Data(data)];
        message.attributes.push(LinkAttribute::LinkInfo(info));
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.call_unless(RouteNetlinkMessage::NewLink(message), flags, &doing, &[EEXIST])
    }
}
