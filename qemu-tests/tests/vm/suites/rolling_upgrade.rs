//! Rolling upgrade of three machines under API writers, API readers and Service clients that never retry.
//!
//! The target is the image under test with a higher version number. Time limits are for real hardware and scaled for emulation
//! ([`podium_local_cluster::Cluster::scale_timeout`]). `make suite ONLY=rolling-upgrade` runs it in ten minutes. `vm::boot_slots` covers one machine
//! in CI.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::linearizability;
use podium_qemu_tests::register_clients::{Clients, LoadProfile};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank, image};
use podium_qemu_tests::versions::{MACHINES, NextVersion, blessed};

use podium_qemu_tests::service_probe::ServiceProbe;

const ALL: [u16; 3] = [0, 1, 2];
const LOAD: LoadProfile = LoadProfile { writers: 1, readers: 1, registers: 3 };

/// Time allowed from the upgrade request until the last machine is ready.
const LIMIT: Duration = Duration::from_secs(180);
/// The longest allowed write outage during the upgrade.
const GAP: Duration = Duration::from_secs(1);

fn go_to_the_next_version(rig: &mut Rig, probe: &ServiceProbe) -> anyhow::Result<()> {
    let image = OsImage::open(&image()?)?;
    rig.wait_blessed(&image.version()?.to_string())?;
    probe.deploy(rig, Duration::ZERO)?;
    let next = NextVersion::after(&image)?;
    next.upload(rig, ALL[2])?;
    let clients = Clients::start(&mut rig.cluster, &ALL, LOAD)?;
    clients.wait_for_writes(10, WAIT_TIMEOUT)?;

    let started = Instant::now();
    next.ask(rig)?;
    let limit = rig.cluster.scale_timeout(LIMIT);
    let status = rig.follow_upgrade(limit, |_, _| Ok(()))?;
    ensure!(status["failed"].is_null(), "{status}");
    let took = started.elapsed();
    clients.wait_for_writes(10, WAIT_TIMEOUT)?;
    let done = clients.stop()?;
    let (gap, most) = (linearizability::longest_gap(&done), rig.cluster.scale_timeout(GAP));
    let (answered, failed) = (probe.succeeded(), probe.failed());
    println!(
        "{} on {} machines after {:.1}s, longest gap between writes {:.2}s (timings.factor {}); \
         {failed} of {} requests failed",
        next.version,
        ALL.len(),
        took.as_secs_f64(),
        gap.as_secs_f64(),
        rig.cluster.accelerator().0.timings_factor(),
        answered + failed,
    );
    linearizability::check(&done)?;
    ensure!(failed == 0, "{failed} requests failed");
    ensure!(gap <= most, "the write outage lasted {gap:?}, longer than {most:?}");
    let machines = rig.list(MACHINES)?;
    ensure!(machines.iter().all(|machine| blessed(machine) == Some(next.version.as_str())));
    Ok(())
}

#[test]
fn three_machines_upgrade_under_load() -> anyhow::Result<()> {
    let probe = ServiceProbe::listen()?;
    let options = ClusterOptions {
        machines: 3,
        firmware: Firmware::Uefi,
        outside_ports: vec![probe.port()],
        ..blank("vm-upgrade")?
    };
    let mut rig = Rig::boot(&options)?;
    let done = go_to_the_next_version(&mut rig, &probe);
    done.with_context(|| rig.cluster.consoles())
}
