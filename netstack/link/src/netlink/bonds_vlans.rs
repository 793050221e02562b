//! Creation of bond and VLAN interfaces over rtnetlink.

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    self, InfoBond, InfoData, InfoKind, InfoVlan, LinkAttribute, LinkInfo, LinkMessage,
};

use super::{BondMode, EEXIST, Netlink, NetlinkError};

/// The bond's `miimon` interval in milliseconds, as the kernel documentation recommends. The default disables
/// monitoring.
const MIIMON_MILLISECONDS: u32 = 100;

impl Netlink {
    /// Creates an empty bond unless the name exists.
    pub fn add_bond(&mut self, name: &str, mode: BondMode) -> Result<(), NetlinkError> {
        let mode = match mode {
            BondMode::ActiveBackup => link::BondMode::ActiveBackup,
            BondMode::Lacp => link::BondMode::Ieee8023Ad,
            BondMode::BalanceXor => link::BondMode::BalanceXor,
        };
        let data =
            InfoData::Bond(vec![InfoBond::Mode(mode), InfoBond::MiiMon(MIIMON_MILLISECONDS)]);
        self.add_stacked(name, None, InfoKind::Bond, data)
    }

    /// Creates a VLAN interface on `parent` unless the name exists.
    pub fn add_vlan(&mut self, name: &str, parent: u32, id: u16) -> Result<(), NetlinkError> {
        self.add_stacked(name, Some(parent), InfoKind::Vlan, InfoData::Vlan(vec![InfoVlan::Id(id)]))
    }

    /// Adds an interface to a bond, which sets it up.
    pub fn join_bond(&mut self, index: u32, bond: u32) -> Result<(), NetlinkError> {
        self.set_up(index, false)?;
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::Controller(bond));
        let doing = format!("adding link {index} to the bond {bond}");
        self.call(RouteNetlinkMessage::SetLink(message), NLM_F_ACK, &doing).map(drop)
    }

    /// Creates a bond or VLAN interface, unless the name exists. `parent` is the index of a VLAN's lower interface.
    fn add_stacked(
        &mut self,
        name: &str,
        parent: Option<u32>,
        kind: InfoKind,
        data: InfoData,
    ) -> Result<(), NetlinkError> {
        let doing = format!("creating the {kind} {name}");
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.extend(parent.map(LinkAttribute::Link));
        let info = vec![LinkInfo::Kind(kind), LinkInfo::Data(data)];
        message.attributes.push(LinkAttribute::LinkInfo(info));
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.call_ignoring(RouteNetlinkMessage::NewLink(message), flags, &doing, &[EEXIST])
    }
}
