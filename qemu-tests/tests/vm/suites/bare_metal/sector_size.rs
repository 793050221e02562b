//! Installation with an encrypted STATE on a disk with 4096-byte sectors.

use anyhow::Context as _;
use podium_init::slots::SectorSize;
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, podium};

use super::{Metal, to_ready};

#[test]
fn encrypted_state_works_on_4096_byte_sectors() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut rig = Rig::prepare(&metal.options("sectors", 1)?)?;
    let folder = rig.cluster.layout().cluster();
    let key = folder.join("recovery.key").display().to_string();
    let output = podium(&["machine", "recovery-key", &key])?;
    let public = output.split_whitespace().last().context("no key")?;
    let config = rig.config_with(&format!(
        "machine: {{install: {{disk: {{}}}}, state: {{encryption: {{recoveryKey: '{public}'}}}}}}"
    ))?;
    let medium = Some((metal.iso(&rig, Some(&config))?, Bus::Usb));
    let machine = rig.cluster.machine(0);
    machine.hardware = VirtualHardware {
        bus: Bus::Nvme,
        sector_size: SectorSize::Bytes4096,
        offers_config: false,
        medium,
        tpm: Some(folder.join("tpm")),
        ..VirtualHardware::default()
    };
    machine.empty_disk()?;
    to_ready(&mut rig, 0, "a stick, to 4096-byte sectors, encrypted", |rig| {
        rig.wait_for_line(0, &["state", "encrypted, found on"]).map(drop)
    })?;
    rig.wait_blessed(env!("CARGO_PKG_VERSION"))
}
