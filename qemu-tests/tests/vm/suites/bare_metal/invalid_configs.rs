//! Invalid machine configs, applied to a worker through the API. Each must be rejected or rolled back within a minute.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{Rig, podium, refused};

use super::Metal;

const WORKER: u16 = 1;
const UNDONE: Duration = Duration::from_secs(60);
const SILENT: &str = "did not respond with the new config";

/// Test cases: description, `machine:` section, and the expected error of `podium machine apply`.
const BAD: [(&str, &str, &str); 18] = [
    ("a key with a typing error", "netwrok: {dhcp: true}", "machine.netwrok"),
    ("an address that is none", "network: {address: 10.77.0.311/24}", "machine.network.address"),
    (
        "no address",
        "network: {links: [{match: {}}]}",
        "at least one link needs dhcp: true or addresses",
    ),
    (
        "a bond without links",
        "network: {links: [{name: b, bond: {mode: 802.3ad, links: []}, dhcp: true}]}",
        "a bond needs a port",
    ),
    (
        "a bond of cards that are not there",
        "network: {links: [{name: b, bond: {mode: 802.3ad, links: [{driver: ixgbe}]}, dhcp: true}]}",
        "matches no NIC",
    ),
    (
        "another machine's MAC",
        "network: {links: [{match: {mac: '52:54:00:00:00:99'}, dhcp: true}]}",
        "matches no NIC",
    ),
    ("a module that is not there", "modules: [zfs]", "the image has no zfs"),
    (
        "a parameter that is not there",
        "sysctls: {vm.swapiness: 1}",
        "the kernel has no such parameter",
    ),
    ("another name", "hostname: n9", "cannot change on a member"),
    (
        "a value that the kernel refuses",
        "sysctls: {vm.swappiness: lots}",
        "undone: machine.sysctls.vm.swappiness",
    ),
    (
        "a disk that is not there",
        "disks: [{name: data, disk: {kind: nvme}}]",
        "undone: machine.disks",
    ),
    (
        "no route",
        "network: {address: 10.77.0.11/24, nameservers: [10.77.0.1]}",
        "router: there is no default route",
    ),
    (
        "a dead router",
        "network: {address: 10.77.0.11/24, gateway: 10.77.0.99, nameservers: [10.77.0.1]}",
        "router: timed out",
    ),
    ("a dead resolver", "network: {dhcp: true, nameservers: [10.77.0.99]}", "resolver: "),
    ("a dead proxy", "proxy: {url: 'http://10.77.0.99:3128'}", "proxy: "),
    ("another network", "network: {address: 10.78.0.11/24, gateway: 10.78.0.1}", SILENT),
    (
        "a wrong VLAN",
        "network: {links: [{name: up, match: {}}, {name: v, vlan: {id: 20, link: up}, dhcp: true}]}",
        SILENT,
    ),
    (
        "a route that leads away from the cluster",
        "network: {links: [{match: {}, dhcp: true, routes: [{to: 10.77.0.10/32, via: 10.77.0.99}]}]}",
        SILENT,
    ),
];

const BOND: &str = "machine: {network: {links: [
  {name: bond0, bond: {mode: active-backup, links: [{driver: virtio_net}]}, dhcp: true},
  {name: storage, vlan: {id: 20, link: bond0}, addresses: [192.0.2.11/24], routes: [{to: 198.51.100.0/24, via: 192.0.2.1}]}]}}";

#[test]
fn bad_ones_are_undone() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut rig = Rig::boot(&ClusterOptions {
        firmware: Firmware::Direct,
        edit_machine_config: |machine, config| {
            config.cluster.expect = Some((machine != WORKER).into());
        },
        ..metal.options("configs", 2)?
    })?;
    // Base the changes on the worker's config.
    let (shared, own) = (
        rig.cluster.layout().machine_config(),
        rig.cluster.machine(WORKER).options().config.clone(),
    );
    std::fs::copy(own, shared)?;
    rig.run(&[("refused or undone", all_are_undone), ("a bond and a VLAN stay", a_bond_stays)])
}

fn all_are_undone(rig: &mut Rig) -> anyhow::Result<()> {
    for (what, machine, words) in BAD {
        let file = rig.config_with(&format!("machine: {{{machine}}}"))?;
        undone(rig, what, words, |rig| apply(rig, &file))?;
    }
    // Configure the local registry with the wrong CA.
    let file = rig.config_with("")?;
    let text = std::fs::read_to_string(&file)?;
    let (head, rest) = text.split_once("registries:").context("no registries")?;
    let url = rest.split("url: ").nth(1).and_then(|it| it.lines().next()).context("no mirror")?;
    let ca = rig.cluster.fetch_ca(0)?;
    let timings = &rest[rest.find("timings:").context("no timings")?..];
    let registries =
        format!("registries: [{{host: docker.io, mirrors: [{{url: {url}, ca: {ca:?}}}]}}]");
    std::fs::write(&file, format!("{head}{registries}\n{timings}"))?;
    undone(rig, "a wrong CA", "invalid peer certificate", |rig| apply(rig, &file))?;

    let file = rig.config_with("machine: {network: {address: 10.79.0.11/24}}")?;
    undone(rig, "cut off, and the power is cut", "has rebooted before it was confirmed", |rig| {
        let arguments = rig.podium_arguments(&["machine", "apply", "n2", "--file", &file]);
        let applying = std::thread::spawn(move || podium(&arguments));
        rig.wait_for_line(WORKER, &["address 10.79.0.11"])?;
        rig.cluster.inject(&Fault::PowerOff(WORKER))?;
        rig.cluster.inject(&Fault::PowerOn(WORKER))?;
        applying.join().ok().context("podium")?
    })
}

fn apply(rig: &Rig, file: &str) -> anyhow::Result<String> {
    rig.podium(&["machine", "apply", "n2", "--file", file])
}

fn undone(
    rig: &mut Rig,
    what: &str,
    words: &str,
    apply: impl FnOnce(&mut Rig) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let before = rig.podium(&["machine", "config", "n2"])?;
    let begun = Instant::now();
    let said = refused(apply(rig), words).context(what.to_owned())?;
    let took = begun.elapsed();
    println!(
        "{what}: {:.0}s: {}",
        took.as_secs_f64(),
        said.split("podium: ").last().unwrap_or_default()
    );
    ensure!(
        rig.podium(&["machine", "config", "n2"])? == before,
        "{what}: the previous config was not restored"
    );
    ensure!(
        took <= UNDONE * rig.cluster.accelerator().0.timings_factor(),
        "{what}: the rollback took too long"
    );
    rig.wait_ready()
}

fn a_bond_stays(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply_config(WORKER, BOND, &[])?;
    rig.cluster.inject(&Fault::PowerOff(WORKER))?;
    rig.cluster.inject(&Fault::PowerOn(WORKER))?;
    rig.wait_for_line(WORKER, &["address 10.77.0.11 on bond0, storage"])?;
    rig.wait_ready()
}
