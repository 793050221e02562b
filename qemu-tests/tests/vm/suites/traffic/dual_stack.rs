//! Dual-stack tests: address changes in a running cluster, and an IPv6-only machine.

use std::time::Instant;

use anyhow::ensure;
use podium_init::config::document::{Document, Link, Network, Port};
use podium_local_cluster::links::{LinkEnd, LinkFault, Path};
use podium_qemu_tests::scenario::{Rig, Scenario, blank, client_on};
use podium_qemu_tests::timing::print_time;

const SCENARIOS: [Scenario; 2] = [
    ("a narrow link comes and goes", a_narrow_link_comes_and_goes),
    ("a machine gets another address", a_machine_gets_another_address),
];

#[test]
fn a_network_changes_under_way() -> anyhow::Result<()> {
    let mut options = blank("traffic-changing")?;
    (options.machines, options.topology.ipv6) = (2, true);
    let mut rig = Rig::boot(&options)?;
    rig.kubectl = rig.kubectl_of(0)?;
    rig.add_ipv6()?;
    rig.apply(&format!("{}---{}", client_on("client", "n1"), client_on("far", "n2")))?;
    rig.wait_for_pods("default", &["--all"])?;
    rig.run(&SCENARIOS)
}

/// Waits until a fragmented ping succeeds to one IPv4 and one IPv6 address.
fn reach(rig: &mut Rig, addresses: &[&str]) -> anyhow::Result<()> {
    ensure!(addresses.len() == 2, "one of each family, not {addresses:?}");
    for address in addresses {
        rig.until(address, |rig| {
            rig.exec(&["ping", "-c", "1", "-W", "3", "-s", "4000", address]).map(Some)
        })?;
    }
    Ok(())
}

fn reach_far(rig: &mut Rig) -> anyhow::Result<()> {
    // The two voters have no quorum until they have found each other after an address change.
    let addresses = rig.until("the pod's addresses", |rig| {
        rig.field("default", "pod/far", ".status.podIPs[*].ip").map(Some)
    })?;
    reach(rig, &addresses.split_whitespace().collect::<Vec<_>>())
}

fn wait_for_mtu(rig: &mut Rig, pod: &str, bytes: &str) -> anyhow::Result<()> {
    rig.until(&format!("{pod} to have an MTU of {bytes}"), |rig| {
        let mtu = rig.kubectl.run(&["exec", pod, "--", "cat", "/sys/class/net/eth0/mtu"])?;
        Ok((mtu.trim() == bytes).then_some(()))
    })
}

fn a_narrow_link_comes_and_goes(rig: &mut Rig) -> anyhow::Result<()> {
    let path = Path { from: LinkEnd::Machine(0), to: Some(LinkEnd::Machine(1)), one_way: false };
    for (fault, bytes) in [(LinkFault::Mtu(path, 1400), "1340"), (LinkFault::Heal(None), "1440")] {
        rig.cluster.change_links(&fault)?;
        let begun = Instant::now();
        ["client", "far"].into_iter().try_for_each(|pod| wait_for_mtu(rig, pod, bytes))?;
        print_time(rig, &format!("pods have an MTU of {bytes}"), begun);
        reach_far(rig)?;
    }
    Ok(())
}

fn a_machine_gets_another_address(rig: &mut Rig) -> anyhow::Result<()> {
    let container = rig.field("default", "pod/far", ".status.containerStatuses[0].containerID")?;
    let address = rig.cluster.readdress_running(1)?.to_string();
    rig.wait_for_line(1, &[&format!("address {address} on")])?;
    let begun = Instant::now();
    reach_far(rig)?;
    print_time(rig, "its pod is reached", begun);
    rig.until("the pod to know where it is", |rig| {
        Ok((rig.field("default", "pod/far", ".status.hostIP")? == address).then_some(()))
    })?;
    rig.until("a shell in it", |rig| rig.kubectl.run(&["exec", "far", "--", "true"]).map(Some))?;
    print_time(rig, "the cluster knows", begun);
    let now = rig.field("default", "pod/far", ".status.containerStatuses[0].containerID")?;
    ensure!(now == container, "its container was {container}, and is {now}");
    Ok(())
}

/// Configures the first machine as dual-stack and the second as an IPv6-only worker.
fn with_ipv6_alone(machine: u16, config: &mut Document) {
    let link = Link {
        port: Some(Port { name: Some("*".to_owned()), ..Port::default() }),
        dhcp: Some(machine == 0),
        addresses: vec![format!("fd77::1{machine}/64")],
        ..Link::default()
    };
    let network = Network { links: vec![link], ..Network::default() };
    let own = config.machine.get_or_insert_default();
    (own.network, own.hostname) = (Some(network), Some(format!("n{}", machine + 1)));
    config.cluster.expect = Some(u32::from(machine == 0));
    config.cluster.peers = vec!["fd77::10".to_owned()];
}

/// The local registry has no IPv6, so the test targets the node's own pod network addresses.
#[test]
fn a_machine_has_ipv6_alone() -> anyhow::Result<()> {
    let mut options = blank("traffic-ipv6-alone")?;
    (options.machines, options.expect, options.edit_machine_config) = (2, Some(1), with_ipv6_alone);
    // The usual readiness check identifies machines by IPv4 address.
    let mut rig = Rig::prepare(&options)?;
    rig.cluster.power_on()?;
    rig.wait_for_line(1, &["is ready: https://[fd77::11]:6443"])?;
    rig.until("both to be Ready", |rig| Ok((rig.ready_nodes()?.len() == 2).then_some(())))?;
    rig.kubectl = rig.kubectl_of(0)?;
    rig.add_ipv6()?;
    rig.apply(&client_on("client", "n1"))?;
    rig.wait_for_pods("default", &["client"])?;
    let endpoint = rig.field("default", "machine/n2", ".spec.endpoint")?;
    ensure!(endpoint == "[fd77::11]:51820", "n2 is at {endpoint}");
    wait_for_mtu(&mut rig, "client", "1420")?;
    reach(&mut rig, &["10.244.1.1", "fd00:10:244::af4:101"])
}
