//! The host firewall: which sources outside the cluster may reach which ports of this machine.
//!
//! Every packet from a connection's client is checked, so a new rule also ends the connections that it forbids.

use std::collections::BTreeSet;

use podium_link::Cidr;

use super::Ports;
use super::matches::{AddressField, Chain, address_type};
use crate::ip_family::octets;
use crate::nft::expression::Operator::Equal;
use crate::nft::expression::Verdict;
use crate::nft::failed;
use crate::nft::socket::NftSocket;
use crate::nft::transaction::{Hook, SetType, TableId, Transaction, Value};
use crate::overlay::{VXLAN_LINK, WIREGUARD_LINK};
use crate::pods::LINK_PREFIX;
use crate::{DataplaneError, Family, Protocol};

/// The hook priority after connection tracking and before destination NAT.
const PRIORITY: i32 = -150;
const MACHINES: &str = "machines";
const DHCP_CLIENT_PORT: u16 = 68;

/// A port that a rule names is open only to the cluster and to the sources of the rules that name it.
#[derive(Clone, Debug)]
pub struct HostRule {
    pub ports: Vec<Ports>,
    pub from: Vec<Cidr>,
    /// Whether the rule also covers packets that are forwarded to pods: NodePorts, host ports and load balancer
    /// addresses.
    pub covers_published: bool,
}

/// Replaces the firewall atomically in each IP family. `cluster` has the machines' addresses and the pod CIDRs.
pub fn apply(rules: &[HostRule], cluster: &BTreeSet<Cidr>) -> Result<(), DataplaneError> {
    let socket = NftSocket::open().map_err(failed("connect"))?;
    for family in [Family::V4, Family::V6] {
        let mut change = Transaction::new(TableId { family: family.number(), name: "podium-host" });
        change.delete_table();
        if !rules.is_empty() {
            change.table();
            write_allowed(&mut change, family, rules, cluster);
            write_hooks(&mut change, family, rules);
        }
        change.commit(&socket).map_err(failed("update the host firewall"))?;
    }
    Ok(())
}

/// Writes the host firewall's chain for packets to a port that a rule protects. It accepts the cluster's own traffic,
/// replies, DHCP and the rules' sources. `cluster` holds single machine addresses and pod CIDRs.
fn write_allowed(
    change: &mut Transaction,
    family: Family,
    rules: &[HostRule],
    cluster: &BTreeSet<Cidr>,
) {
    let is_of_family = |network: &&Cidr| Family::from_address(network.address) == family;
    let (machines, pods): (Vec<Cidr>, Vec<Cidr>) = cluster
        .iter()
        .filter(is_of_family)
        .partition(|network| **network == Cidr::host(network.address));
    change.set(MACHINES, SetType { key: address_type(family), value: None, flags: 0 });
    change.add_elements(
        MACHINES,
        machines.iter().map(|machine| (octets(machine.address), Value::None)),
    );
    change.chain("allowed");
    let mut chain = Chain { change, family, name: "allowed" };
    chain.then(Verdict::Accept, |rule| {
        rule.address_in_set(AddressField::Source, MACHINES);
    });
    chain.then(Verdict::Accept, |rule| {
        rule.reply_direction();
    });
    chain.then(Verdict::Accept, |rule| {
        rule.destination_port(Protocol::Udp, DHCP_CLIENT_PORT);
    });
    for prefix in ["lo\0", LINK_PREFIX, WIREGUARD_LINK, VXLAN_LINK] {
        chain.then(Verdict::Accept, |rule| {
            rule.input_interface(Equal, prefix);
        });
    }
    for network in pods {
        chain.then(Verdict::Accept, |rule| {
            rule.address_in_range(AddressField::Source, network);
        });
    }
    for rule in rules {
        for network in rule.from.iter().filter(is_of_family) {
            for ports in &rule.ports {
                chain.then(Verdict::Accept, |packet| {
                    packet
                        .destination_ports(*ports)
                        .address_in_range(AddressField::Source, *network);
                });
            }
        }
    }
    chain.otherwise(Verdict::Drop);
}

/// Writes the base chains that send packets for protected ports to the chain `allowed`. A rule that also covers ports
/// published by pods is checked in prerouting, because such packets are forwarded and never reach input.
fn write_hooks(change: &mut Transaction, family: Family, rules: &[HostRule]) {
    for (name, hook, covers_published) in
        [("prerouting", Hook::Prerouting, true), ("input", Hook::Input, false)]
    {
        change.base_chain(name, "filter", hook, PRIORITY);
        let mut chain = Chain { change, family, name };
        for ports in rules
            .iter()
            .filter(|rule| rule.covers_published == covers_published)
            .flat_map(|rule| &rule.ports)
        {
            chain.then(Verdict::Goto("allowed"), |packet| {
                packet.destination_ports(*ports);
            });
        }
    }
}
