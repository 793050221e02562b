//! A patch and `reboot --all` are requested during an upgrade, and the CLI is killed. No request to a Service may fail.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::scenario::{Rig, blank, image};
use podium_qemu_tests::service_probe::ServiceProbe;
use podium_qemu_tests::versions::{MACHINES, NextVersion, blessed};

const OPERATIONS: &str = "/apis/podium.dev/v1/machineoperations";
const PATCHES: &str = "/apis/podium.dev/v1/machineconfigpatches";
/// Each of three machines is upgraded, patched and rebooted.
const STEPS: usize = 9;

#[test]
fn patch_and_reboot_complete_during_an_upgrade() -> anyhow::Result<()> {
    let probe = ServiceProbe::listen()?;
    let options = ClusterOptions {
        machines: 3,
        memory_mebibytes: 768,
        firmware: Firmware::Uefi,
        outside_ports: vec![probe.port()],
        ..blank("planned-work")?
    };
    let rig = &mut Rig::boot(&options)?;
    let image = OsImage::open(&image()?)?;
    rig.wait_blessed(&image.version()?.to_string())?;
    probe.deploy(rig, Duration::from_millis(500))?;
    let next = NextVersion::after(&image)?;
    next.upload(rig, 2)?;
    let patch = rig.cluster.layout().cluster().join("patch.yaml");
    std::fs::write(&patch, "machine: {labels: {patched: 'yes'}}")?;

    let started = Instant::now();
    next.ask(rig)?;
    request_and_kill(rig, &["machine", "reboot", "--all", "--yes"], OPERATIONS)?;
    request_and_kill(
        rig,
        &[
            "machine",
            "patch",
            "--all",
            "--yes",
            "--revert-after=3m",
            "-f",
            &patch.to_string_lossy(),
        ],
        PATCHES,
    )?;
    for step in 1..=STEPS {
        rig.until(&format!("step {step} of {STEPS}"), |rig| {
            Ok((count_steps(rig, &next.version)? >= step).then_some(()))
        })?;
        println!(
            "step {step} after {}s: {} requests succeeded, {} failed",
            started.elapsed().as_secs(),
            probe.succeeded(),
            probe.failed()
        );
    }
    ensure!(probe.failed() == 0, "{} requests failed", probe.failed());
    Ok(())
}

/// Kills the CLI as soon as it has created an object in this collection.
fn request_and_kill(rig: &mut Rig, arguments: &[&str], collection: &str) -> anyhow::Result<()> {
    let program = std::env::var_os("PODIUM").context("PODIUM is not set")?;
    let mut child = Command::new(program).args(rig.podium_arguments(arguments)).spawn()?;
    let created = rig.until(collection, |rig| Ok(rig.list(collection)?.pop()));
    child.kill()?;
    child.wait()?;
    created.map(drop)
}

fn count_steps(rig: &mut Rig, version: &str) -> anyhow::Result<usize> {
    let upgraded =
        rig.list(MACHINES)?.iter().filter(|machine| blessed(machine) == Some(version)).count();
    let patched = rig.list("/api/v1/nodes?labelSelector=patched")?.len();
    let operation = rig.list(OPERATIONS)?.pop().context("the operation is gone")?;
    Ok(upgraded + patched + operation["status"]["done"].as_array().map_or(0, Vec::len))
}
