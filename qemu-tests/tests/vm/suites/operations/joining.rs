//! Join token tests: machines join with tokens, removed machines cannot rejoin, and tokens rotate under API load.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::linearizability;
use podium_qemu_tests::register_clients::{Clients, LoadProfile};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank};
use podium_qemu_tests::timing::print_time;

const LOAD: LoadProfile = LoadProfile { writers: 1, readers: 1, registers: 3 };
/// Writes required before and after each change.
const WRITES: u64 = 20;
/// A 256-bit token that differs from the cluster's.
const NEW_TOKEN: &str = "bmV3IHRva2VuIG9mIHRoZSBjbHVzdGVyLCAzMiBsb24";

/// Runs an action while clients use n1. No request may be rejected, and the history must be linearizable.
fn under_clients(
    rig: &mut Rig,
    work: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let clients = Clients::start(&mut rig.cluster, &[0], LOAD)?;
    clients.wait_for_writes(WRITES, WAIT_TIMEOUT)?;
    work(rig)?;
    clients.wait_for_writes(WRITES, WAIT_TIMEOUT).context("nothing is written any more")?;
    let done = clients.stop()?;
    linearizability::check(&done)?;
    let failed = done.iter().filter(|operation| operation.answered.is_none()).count();
    println!("{} operations, {failed} refused, none lost", done.len());
    ensure!(failed == 0, "{failed} operations were not answered");
    Ok(())
}

/// Creates a join token and returns a machine config that contains it.
fn invitation(rig: &Rig, terms: &[&str]) -> anyhow::Result<String> {
    let file = rig.cluster.layout().machine_config().display().to_string();
    rig.podium(&[&["token", "create", "--config", &file], terms].concat())
}

/// Sets a worker's config for its next boot.
fn offer(rig: &mut Rig, machine: u16, config: &str) -> anyhow::Result<()> {
    Ok(std::fs::write(&rig.cluster.machine(machine).options().config, config)?)
}

#[test]
fn a_token_admits_one() -> anyhow::Result<()> {
    let options = ClusterOptions { registry: false, ..blank("years-joining")? }.with_workers(2);
    let mut rig = Rig::prepare(&options)?;
    rig.cluster.inject(&Fault::PowerOn(0))?;
    rig.wait_ready()?;
    under_clients(&mut rig, |rig| {
        rig.podium(&["token", "revoke", "founding"])?;
        let config = invitation(rig, &["once"])?;
        offer(rig, 1, &config)?;
        offer(rig, 2, &config)?;
        let begun = Instant::now();
        rig.cluster.inject(&Fault::PowerOn(1))?;
        rig.wait_for_ready(&[0, 1])?;
        print_time(rig, "n2 is Ready by its token", begun);
        Ok(())
    })?;
    ensure!(rig.field("default", "machine/n2", ".spec.voting")?.is_empty(), "n2 may vote");
    rig.cluster.inject(&Fault::PowerOn(2))?;
    rig.wait_for_line(2, &["the token once is used up"])?;

    // n3 simulates the theft of n2's disk: the same token with a new key.
    rig.kubectl.run(&["delete", "node/n2", "machine/n2"])?;
    rig.wait_for_line(2, &["the token once was revoked: it is on the disk of n2"])?;
    rig.wait_for_ready(&[0])?;

    rig.podium(&["token", "renew", "once", "--approval"])?;
    rig.wait_for_line(2, &["it waits for `podium machine approve n3 --fingerprint"])?;
    rig.podium(&["machine", "approve", "n3"])?;
    rig.wait_for_ready(&[0, 2])
}

/// Rotates the token of a voter and its worker, which temporarily have different tokens and then also new addresses.
#[test]
fn the_token_is_changed() -> anyhow::Result<()> {
    let options = ClusterOptions { registry: false, ..blank("years-token")? }.with_workers(1);
    let mut rig = Rig::boot(&options)?;
    let token = std::fs::read_to_string(rig.cluster.layout().cluster().join("token"))?;
    let file = rig.cluster.layout().cluster().join("changed.yaml");
    let config = std::fs::read_to_string(&rig.cluster.machine(1).options().config)?;
    ensure!(config.contains(token.trim()), "the worker's config has no token");
    std::fs::write(&file, config.replace(token.trim(), NEW_TOKEN))?;
    under_clients(&mut rig, |rig| {
        let (name, file) = (machine_name(1), file.display().to_string());
        let said = rig.podium(&["machine", "apply", &name, "--file", &file, "--timeout", "120"])?;
        ensure!(said.contains("confirmed the config: cluster.token"), "{said}");
        Ok(())
    })?;
    let boot = |rig: &Rig| rig.field("default", "machine/n2", ".status.bootID");
    let before = boot(&rig)?;
    for fault in [Fault::PowerOff(0), Fault::PowerOff(1), Fault::Readdress] {
        rig.cluster.inject(&fault)?;
    }
    let begun = Instant::now();
    rig.cluster.power_on()?;
    rig.until("n2 to report its new boot", |rig| Ok((boot(rig)? != before).then_some(())))?;
    print_time(&rig, "with two tokens and new addresses, the two have met", begun);
    let address = rig.cluster.address(1).to_string();
    rig.until("n2's new address to be proven", |rig| {
        let proven = r".metadata.annotations.podium\.dev/proven-addresses";
        Ok(rig.field("default", "machine/n2", proven)?.contains(&address).then_some(()))
    })
}
