//! Boots with a missing or blocked console, and with a disk that is slower than the watchdog.

use std::time::Duration;

use anyhow::ensure;
use podium_local_cluster::vm::Serial;
use podium_local_cluster::{Cluster, ClusterOptions};
use podium_qemu_tests::scenario::{BOOT_LIMIT, Rig, WAIT_TIMEOUT, blank, wait_console};

use super::{ForeignDisks, a_pod_runs, refuses, sum, switch_off};

/// Twice the timeout of QEMU's watchdog.
const DISK_STALL: Duration = Duration::from_secs(60);

fn serves_and_shuts_down_without_a_reset(rig: &mut Rig) -> anyhow::Result<()> {
    rig.wait_ready()?;
    a_pod_runs(rig)?;
    ensure!(rig.cluster.machine(0).resets()?.is_empty(), "reset\n{}", rig.cluster.consoles());
    ensure!(rig.cluster.machine(0).shut_down(2 * WAIT_TIMEOUT)?, "the machine did not power off");
    Ok(())
}

#[test]
fn machine_without_a_serial_port_becomes_ready() -> anyhow::Result<()> {
    let mut rig = Rig::prepare(&blank("vm-boot-no-serial")?)?;
    rig.cluster.machine(0).hardware.serial = Serial::None;
    rig.cluster.power_on()?;
    serves_and_shuts_down_without_a_reset(&mut rig)
}

#[test]
fn machine_with_a_blocked_console_becomes_ready() -> anyhow::Result<()> {
    let mut rig = Rig::prepare(&blank("vm-boot-blocked-console")?)?;
    let vm = rig.cluster.machine(0);
    vm.hardware.serial = Serial::Socket;
    vm.add_to_command_line("podium.log=debug");
    vm.power_on()?;
    let _unread = vm.connect_console()?;
    serves_and_shuts_down_without_a_reset(&mut rig)?;
    let console = std::fs::read_to_string(rig.cluster.machine(0).console())?;
    ensure!(!console.contains("is ready"), "the console was not blocked:\n{console}");
    Ok(())
}

#[test]
fn machine_with_a_disk_slower_than_the_watchdog_becomes_ready() -> anyhow::Result<()> {
    let mut rig = Rig::prepare(&blank("vm-boot-slow-disk")?)?;
    rig.cluster.machine(0).hardware.stalled_disk = true;
    // The kernel scans for partitions while the driver loads, so both boots block there.
    for state in ["made on /dev/vda1", "found on /dev/vda1"] {
        rig.cluster.power_on()?;
        wait_console(&mut rig.cluster, "loading what pods need")?;
        let vm = rig.cluster.machine(0);
        ensure!(!vm.wait_off(DISK_STALL)?, "the machine powered off");
        let console = std::fs::read_to_string(vm.console())?;
        ensure!(console.contains("armed") && !console.contains(state), "no stall:\n{console}");
        vm.release_disk()?;
        rig.wait_ready()?;
        wait_console(&mut rig.cluster, state)?;
        ensure!(rig.cluster.machine(0).resets()?.is_empty(), "reset\n{}", rig.cluster.consoles());
        rig.cluster.shut_down(WAIT_TIMEOUT)?;
    }
    Ok(())
}

#[test]
fn disks_with_foreign_data_are_not_modified() -> anyhow::Result<()> {
    let foreign = ForeignDisks::make()?;
    let options = ClusterOptions { extra_disks: foreign.disks(), ..blank("vm-boot-foreign")? };
    let mut cluster = Cluster::prepare(&options)?;
    let own = cluster.machine(0).disk();
    let blank_sum = sum(&own)?;

    refuses(
        &mut cluster,
        "no disk has a STATE partition, and there is more than one (/dev/vda, /dev/vdb, /dev/vdc, /dev/vdd, /dev/vde): name one as machine.state.disk",
    )?;
    ensure!(sum(&own)? == blank_sum, "the blank disk was written to although none was named");
    foreign.check()?;

    let config = options.layout.machine_config();
    let unnamed = std::fs::read_to_string(&config)?;
    let name = |disk: &str| {
        std::fs::write(&config, format!("{unnamed}machine:\n  state:\n    disk: {disk}\n"))
    };
    name("/dev/vdb")?;
    refuses(
        &mut cluster,
        "/dev/vdb is left alone: the config names it, but it holds data (its last megabyte is not empty); STATE is made on \
         blank disks only",
    )?;
    foreign.check()?;

    name("/dev/vda")?;
    cluster.power_on()?;
    cluster.wait_ready(BOOT_LIMIT, |_| {})?;
    cluster.machine(0).cut_power()?;
    // Once STATE exists, the config need not name its disk.
    std::fs::write(&config, &unnamed)?;
    cluster.power_on()?;
    cluster.wait_ready(BOOT_LIMIT, |_| {})?;
    switch_off(&mut cluster)?;
    foreign.check()
}
