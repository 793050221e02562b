//! Network boot tests: machines with blank disks boot from a running cluster.

use anyhow::ensure;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::vm::{Netboot, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, refused};

use super::{Metal, to_ready};

#[test]
fn a_cluster_boots_its_next_machines() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut rig = Rig::prepare(&metal.options("boots", 3)?)?;
    let config =
        rig.config_with("netboot: {machine: {install: {disk: {}}, labels: {came: 'late'}}}")?;
    std::fs::copy(config, rig.cluster.layout().machine_config())?;
    to_ready(&mut rig, 0, "the first machine", |rig| {
        rig.wait_for_line(0, &["are booted"]).map(drop)
    })?;
    for (machine, how) in [(1, Netboot::Pxe), (2, Netboot::Http)] {
        let vm = rig.cluster.machine(machine);
        vm.empty_disk()?;
        vm.hardware = VirtualHardware {
            offers_config: false,
            netboot: Some(how),
            ..VirtualHardware::default()
        };
        to_ready(&mut rig, machine, &format!("{how:?}, approved, installed"), |rig| {
            approve(rig, machine)
        })?;
    }
    let label = "jsonpath={.items[*].metadata.name}";
    ensure!(rig.kubectl.run(&["get", "nodes", "-l", "came=late", "-o", label])? == "n2 n3");
    // All three machines would be voters if they were eligible.
    let voting = rig.kubectl.run(&["get", "machines", "-o", "jsonpath={.items[*].spec.voting}"])?;
    ensure!(voting == "Allowed" && rig.voters()?.len() == 1, "{voting}");
    Ok(())
}

fn approve(rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
    let ([_, fingerprint], name) =
        (rig.wait_for_fingerprint(machine, "setup")?, machine_name(machine));
    let row =
        rig.until("a Machine", |rig| rig.kubectl.run(&["get", "machine", &name]).map(Some))?;
    ensure!(row.contains("WaitsForApproval"), "{row}");
    refused(
        rig.podium(&["machine", "approve", &name, "--fingerprint", "1234"]),
        "has the fingerprint",
    )?;
    ensure!(
        !rig.console(machine).contains("installing"),
        "the machine installed itself before approval"
    );
    print!("{}", rig.podium(&["machine", "approve", &name, "--fingerprint", &fingerprint])?);
    rig.wait_for_line(machine, &["rebooting: installed to"])?;
    rig.wait_for_line(machine, &["slots", "is in boot assessment"]).map(drop)
}
