//! Disks as clouds provide them: with 4096-byte sectors, and with random bytes in unwritten blocks.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use podium_init::slots::SectorSize;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::disk::{fill_holes, partition};
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, blank, image};
use podium_qemu_tests::versions::NextVersion;
use serde_json::json;

fn head(disk: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; 2 << 20];
    File::open(disk)?.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

#[test]
fn image_boots_and_upgrades_on_random_disks_with_4096_byte_sectors() -> anyhow::Result<()> {
    let disks = [tempfile::NamedTempFile::new()?, tempfile::NamedTempFile::new()?];
    for (disk, gibibytes) in disks.iter().zip([2, 3]) {
        disk.as_file().set_len(gibibytes << 30)?;
        fill_holes(disk.as_file())?;
    }
    let [kept, wiped] = disks.each_ref().map(tempfile::NamedTempFile::path);
    let before = head(kept)?;
    let machine = json!({"disks": [
        {"name": "kept", "disk": {"maxSize": "2GiB"}},
        {"name": "wiped", "disk": {"minSize": "3GiB"}, "wipe": true},
    ]});
    let sector_size = SectorSize::Bytes4096;
    let mut rig = Rig::boot(&ClusterOptions {
        firmware: Firmware::Uefi,
        hardware: VirtualHardware {
            bus: Bus::Nvme,
            sector_size,
            random_disk: true,
            ..VirtualHardware::default()
        },
        extra_disks: vec![kept.to_owned(), wiped.to_owned()],
        machine: Some(serde_json::from_value(machine)?),
        registry: false,
        ..blank("vm-4096")?
    })?;
    rig.wait_for_line(0, &["machine.disks: kept:", "is not blank"])?;
    ensure!(!rig.console(0).contains("machine.disks: wiped:"), "{}", rig.console(0));
    ensure!(head(kept)? == before, "a disk was written without `wipe`");
    ensure!(partition(wiped, 1)? == (1 << 20..3071 << 20), "the data disk has no partition");
    let state = partition(&rig.cluster.machine(0).disk(), 2)?;
    ensure!(state == (265 << 20..8191 << 20), "STATE has not grown: {state:?}");
    println!("STATE and the data disk are set up");

    let original = OsImage::open(&image()?)?;
    let next = NextVersion::after(&original)?;
    rig.wait_blessed(&original.version()?.to_string())?;
    next.upload(&mut rig, 0)?;
    next.ask(&rig)?;
    rig.wait_blessed(&next.version).with_context(|| rig.cluster.consoles())
}
