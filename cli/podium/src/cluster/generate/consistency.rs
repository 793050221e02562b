//! Checks that the configs from a cluster file can form one cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{bail, ensure};
use podium_init::config::MachineConfig;
use podium_init::config::diff::list_shared;

/// The largest number of voters, and so of initial members, that a machine config allows.
const VOTERS_MAX: usize = 7;

/// Fails if the configs differ in a shared setting, repeat an address, lock a machine out, or disagree on
/// `cluster.expect`.
pub(super) fn check(machines: &[(&str, MachineConfig)]) -> anyhow::Result<()> {
    // The voters that bootstrap the cluster.
    let initial_voters: Vec<_> =
        machines.iter().filter(|(_, config)| config.cluster.expect > 0).collect();
    let mut machine_by_address = BTreeMap::new();
    for (name, config) in machines {
        let (first, first_config) = &machines[0];
        if let Some((setting, other)) = find_shared_difference(config, first_config) {
            bail!("{name} has {setting}, but {first} has {other}; set the field in common");
        }
        for address in list_addresses(config) {
            if let Some(other) = machine_by_address.insert(address, name) {
                bail!("machine.network: {other} and {name} both have the address {address}");
            }
        }
        if let Some((voter, _)) = initial_voters
            .iter()
            .find(|(voter, voter_config)| voter != name && !admits(voter_config, config))
        {
            bail!(
                "cluster.firewall.joinFrom: {voter} would refuse {name}; add its address in common"
            );
        }
    }
    check_expect(&initial_voters)
}

/// Returns the first shared setting in which two configs differ, as `FIELD=VALUE` of each. The firewall's settings may
/// differ; [`admits`] checks that the machines can still join.
fn find_shared_difference(
    config: &MachineConfig,
    other: &MachineConfig,
) -> Option<(String, String)> {
    let is_firewall = |setting: &str| setting.starts_with("cluster.firewall");
    let mut pairs = list_shared(config).into_iter().zip(list_shared(other));
    pairs.find(|(setting, other_setting)| setting != other_setting && !is_firewall(setting))
}

/// Checks that the voters that bootstrap the cluster agree on `cluster.expect`, and that it is a majority of them.
/// Voters beyond [`VOTERS_MAX`] do not raise that majority.
fn check_expect(initial_voters: &[&(&str, MachineConfig)]) -> anyhow::Result<()> {
    for (name, config) in initial_voters {
        let expect = config.cluster.expect as usize;
        let count = initial_voters.len();
        let (first, first_config) = initial_voters[0];
        ensure!(
            config.cluster.expect == first_config.cluster.expect,
            "cluster.expect: differs between {first} and {name}"
        );
        ensure!(
            expect <= count,
            "cluster.expect: {name} would wait for {expect} voters, and the file has {count}"
        );
        ensure!(
            2 * expect > count.min(VOTERS_MAX),
            "cluster.expect: with {expect}, the {count} voters could found several clusters"
        );
    }
    Ok(())
}

fn list_addresses(config: &MachineConfig) -> Vec<IpAddr> {
    config
        .machine
        .network
        .links
        .iter()
        .flat_map(|link| &link.addressing.addresses)
        .map(|range| range.address)
        .collect()
}

/// Whether a voter's firewall lets a machine join. An address from DHCP is not known yet, and counts as admitted.
fn admits(voter: &MachineConfig, machine: &MachineConfig) -> bool {
    let Some(firewall) = &voter.cluster.firewall else { return true };
    let is_allowed = |address: &IpAddr| {
        firewall.join_from.iter().any(|range| range.contains(*address))
            || voter.cluster.peers.iter().any(|peer| peer.ip() == *address)
    };
    let links = &machine.machine.network.links;
    links.is_empty()
        || links.iter().any(|link| link.addressing.dhcp)
        || list_addresses(machine).iter().any(is_allowed)
}
