//! Subnet topology of a local cluster. The LAN is 10.77.0.0/24 and further subnets are 10.77.1.0/24 and so on. A
//! machine has the same last octet on any subnet. [`podium_switch::router`] connects them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use anyhow::ensure;
use podium_init::config::document::Document;
use podium_switch::Routing;
use serde::{Deserialize, Serialize};

use crate::cluster::machine_address;
use crate::links::{machine_name, parse_machine};

/// The network topology. By default all machines are on the LAN, with IPv4 only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Topology {
    /// Additional subnets. Unlisted machines are on the LAN.
    pub subnets: Vec<Subnet>,
    /// Whether the router advertises a prefix of IPv6 on each subnet that is not behind NAT.
    pub ipv6: bool,
    /// The MTU that DHCP announces. Without one, the machines use 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
}

/// The machines of one subnet, written as comma-separated names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Subnet {
    /// Zero-based machine indices.
    pub machines: Vec<u16>,
    /// Whether the subnet is behind NAT, which admits only replies.
    pub nat: bool,
}

impl Topology {
    /// The first address of a machine.
    #[must_use]
    pub fn address(&self, machine: u16) -> Ipv4Addr {
        let [a, b, lan, last] = machine_address(machine).octets();
        Ipv4Addr::new(a, b, self.subnet_of(machine).map_or(lan, |(number, _)| number), last)
    }

    /// Validates the topology for this number of machines.
    pub(crate) fn check(&self, machines: u16) -> anyhow::Result<()> {
        let mut wired = BTreeSet::new();
        for machine in self.subnets.iter().flat_map(|subnet| &subnet.machines) {
            let name = machine_name(*machine);
            ensure!(
                *machine < machines,
                "there is no {name}: this cluster has {machines} machines"
            );
            ensure!(wired.insert(machine), "{name} is on two subnets");
        }
        Ok(())
    }

    pub(crate) fn routing(&self) -> Routing {
        let translated = (1..).zip(&self.subnets).filter(|(_, subnet)| subnet.nat);
        Routing {
            ipv6: self.ipv6,
            mtu: self.mtu,
            translated: translated.map(|(number, _)| number).collect(),
        }
    }

    /// Returns the static peers for the machine config, because discovery broadcasts do not cross routers.
    pub(crate) fn peers(&self, machines: u16) -> Vec<String> {
        if self.subnets.is_empty() {
            return Vec::new();
        }
        let reachable = (0..machines).filter(|machine| !self.is_behind_nat(*machine));
        reachable.map(|machine| self.address(machine).to_string()).collect()
    }

    /// Configures a machine behind NAT as join-only and unreachable for inbound connections.
    pub(crate) fn adjust(&self, machine: u16, config: &mut Document) {
        if self.is_behind_nat(machine) {
            config.cluster.expect = Some(0);
            let labels = &mut config.machine.get_or_insert_default().labels;
            labels.insert("podium.dev/behind-nat".to_owned(), "true".to_owned());
        }
    }

    /// Whether a machine is behind NAT.
    pub(crate) fn is_behind_nat(&self, machine: u16) -> bool {
        self.subnet_of(machine).is_some_and(|(_, subnet)| subnet.nat)
    }

    fn subnet_of(&self, machine: u16) -> Option<(u8, &Subnet)> {
        (1..=u8::MAX).zip(&self.subnets).find(|(_, subnet)| subnet.machines.contains(&machine))
    }
}

impl FromStr for Subnet {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let machines = text.split(',').map(parse_machine).collect::<anyhow::Result<_>>()?;
        Ok(Self { machines, nat: false })
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.machines.iter().copied().map(machine_name).collect();
        f.write_str(&names.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wiring(open: &str, hidden: &str) -> Topology {
        let hidden = Subnet { nat: true, ..hidden.parse().expect("names") };
        Topology { subnets: vec![open.parse().expect("names"), hidden], ..Topology::default() }
    }

    #[test]
    fn static_peers_list_reachable_machines() {
        let peers = wiring("n2,n3", "n4").peers(4);
        assert_eq!(peers, ["10.77.0.10", "10.77.1.11", "10.77.1.12"]);
        assert!(Topology::default().peers(4).is_empty());
    }

    #[test]
    fn topology_rejects_unknown_and_duplicate_machines() {
        let refusal = |wiring: Topology| wiring.check(3).expect_err("refused").to_string();
        assert_eq!(refusal(wiring("n2", "n2")), "n2 is on two subnets");
        assert_eq!(refusal(wiring("n2", "n4")), "there is no n4: this cluster has 3 machines");
    }
}
