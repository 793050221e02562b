//! A VM as OpenStack provides it: with a config drive, and with thin-provisioned disks that can be enlarged.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use podium_local_cluster::vm::Bus;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank};
use serde_json::json;

use super::{run_on_host, start_host_pod};

/// The mount points of STATE and the data disk, as the pod sees them.
const FOLDERS: &str = "/host/var /host/var/mnt/data";
const DELETED_MEBIBYTES: u64 = 64;

fn attach_config_drive(rig: &mut Rig) -> anyhow::Result<()> {
    let iso = rig.cluster.layout().cluster().join("config-drive.iso");
    let mut xorriso = Command::new("xorriso");
    xorriso.args(["-as", "mkisofs", "-quiet", "-joliet", "-rock", "-volid", "config-2", "-output"]);
    let user_data = format!("openstack/latest/user_data={}", rig.config_with("")?);
    xorriso.arg(&iso).args(["-graft-points", &user_data]);
    debian::run(xorriso)?;
    let hardware = &mut rig.cluster.machine(0).hardware;
    hardware.offers_config = false;
    hardware.medium = Some((iso, Bus::Sata));
    Ok(())
}

fn allocated_mebibytes(disk: &Path) -> anyhow::Result<u64> {
    Ok((disk.metadata()?.blocks() * 512) >> 20)
}

#[test]
fn data_disk_grows_and_deleted_files_are_trimmed() -> anyhow::Result<()> {
    let data_disk = tempfile::NamedTempFile::new()?;
    data_disk.as_file().set_len(2 << 30)?;
    let machine = json!({
        "state": {"disk": "/dev/vda"},
        "disks": [{"name": "data", "disk": {"path": "/dev/vdb"}}],
    });
    let mut rig = Rig::prepare(&ClusterOptions {
        extra_disks: vec![data_disk.path().to_owned()],
        machine: Some(serde_json::from_value(machine)?),
        ..blank("vm-thin-disks")?
    })?;
    attach_config_drive(&mut rig)?;
    rig.cluster.power_on()?;
    rig.wait_for_line(0, &["from a config drive"])?;
    rig.wait_ready()?;
    start_host_pod(&mut rig)?;
    let write = format!(
        "for folder in {FOLDERS}; do
           dd if=/dev/zero of=$folder/deleted bs=1M count={DELETED_MEBIBYTES}; seq 100000 >$folder/kept
         done; sync"
    );
    run_on_host(&rig, &write)?;
    let disks = [rig.cluster.machine(0).disk(), data_disk.path().to_owned()];
    let allocated = [allocated_mebibytes(&disks[0])?, allocated_mebibytes(&disks[1])?];
    let delete = format!(
        "for folder in {FOLDERS}; do rm $folder/deleted; done; sync
         touch -t 202001010000 /host/var/lib/podium/machine/trimmed"
    );
    run_on_host(&rig, &delete)?;
    ensure!(rig.cluster.machine(0).shut_down(WAIT_TIMEOUT)?, "the machine did not power off");

    File::options().write(true).open(&data_disk)?.set_len(4 << 30)?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    for (disk, before) in disks.iter().zip(allocated) {
        rig.until("the trim", |_| {
            let now = allocated_mebibytes(disk)?;
            ensure!(
                now + DELETED_MEBIBYTES / 2 < before,
                "{disk:?} had {before} MiB, and has {now}"
            );
            Ok(Some(()))
        })?;
    }
    let measure = "df -Pm /host/var/mnt/data | awk 'END { print $2 }'";
    let size = rig.until("the pod", |rig| run_on_host(rig, measure).map(Some))?;
    ensure!(size.parse::<u64>()? > 3800, "the data disk has {size} MiB");
    let compare = format!("for folder in {FOLDERS}; do seq 100000 | cmp - $folder/kept; done");
    run_on_host(&rig, &compare)?;
    rig.until("the log of the trim", |rig| {
        let log = run_on_host(rig, "dmesg | grep 'trim: '")?;
        ensure!(!log.contains("not trimmed"), "{log}");
        Ok(log.contains("MiB of /var/mnt/data").then_some(()))
    })
}
