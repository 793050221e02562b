//! Boot slots on a machine with a BIOS, where GRUB selects the image and counts its boots.

use anyhow::{Context as _, bail};
use podium_image::cpio::Node;
use podium_image::derive::{Change, faulty};
use podium_init::slots::BootCounter;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, image, podium};

use super::{ONE_TRY, original};

fn options(name: &str) -> anyhow::Result<ClusterOptions> {
    Ok(ClusterOptions { firmware: Firmware::Bios, ..super::options(name)? })
}

/// Checks that the machine tries the next version, which is broken, and returns to the good one.
fn expect_fallback(name: &str, image: &[u8], tries: BootCounter, why: &str) -> anyhow::Result<()> {
    let original = original()?;
    let (good, bad) = (original.version, original.next());
    let mut rig = Rig::prepare(&options(name)?)?;
    rig.cluster.machine(0).put(bad, image, tries)?;
    rig.cluster.machine(0).bless(good)?;
    rig.cluster.power_on()?;
    rig.wait_for_line(0, &[&format!("{good} is blessed; {bad} does not run: {why}")])?;
    rig.wait_ready()
}

#[test]
fn panicking_image_gets_three_attempts() -> anyhow::Result<()> {
    let change = Change { command_line: "rdinit=/none panic=1".to_owned(), ..Change::default() };
    expect_fallback("bios-panic", &original()?.derive(change)?, BootCounter::NEW, "tried 3 times")
}

#[test]
fn hanging_image_is_reset_and_abandoned() -> anyhow::Result<()> {
    let original = original()?;
    let mut root = original.root()?;
    let Some(Node::File(_, init)) = root.get_mut("init") else { bail!("the image has no init") };
    *init = faulty::hanging_phase(init, "seal")?;
    let image = original.derive(Change { root: Some(root), ..Change::default() })?;
    expect_fallback("bios-hang", &image, ONE_TRY, "tried once")
}

#[test]
fn truncated_image_is_skipped() -> anyhow::Result<()> {
    let image = original()?.derive(Change::default())?;
    expect_fallback("bios-cut", &image[..image.len() / 2], BootCounter::NEW, "tried once")
}

#[test]
fn installed_disk_boots_the_same_version_with_either_firmware() -> anyhow::Result<()> {
    let mut rig =
        Rig::prepare(&ClusterOptions { volatile_cache: true, ..options("bios-install")? })?;
    let config = rig.config_with("machine: {install: {disk: {}}}")?;
    let iso = rig.cluster.layout().cluster().join("podium.iso");
    let [out, image] = [&iso, &image()?].map(|path| path.display().to_string());
    podium(&["image", "iso", &out, "--image", &image, "--config", &config])?;
    let machine = rig.cluster.machine(0);
    machine.empty_disk()?;
    machine.hardware = VirtualHardware {
        offers_config: false,
        medium: Some((iso, Bus::Sata)),
        ..VirtualHardware::default()
    };
    machine.power_on()?;
    rig.wait_for_line(0, &["rebooting: installed to"])?;
    rig.wait_ready()?;
    let upgraded = super::the_next_version_keeps_what_the_first_has_written(&mut rig);
    upgraded.and_then(|_| move_disk(&mut rig)).with_context(|| rig.cluster.consoles())
}

fn move_disk(rig: &mut Rig) -> anyhow::Result<()> {
    let original = original()?;
    for firmware in [Firmware::Uefi, Firmware::Bios] {
        let machine = rig.cluster.machine(0);
        machine.cut_power()?;
        machine.hardware.medium = None;
        machine.change_firmware(firmware)?;
        machine.power_on()?;
        let slots = format!("{} is blessed; {} is inactive", original.next(), original.version);
        rig.wait_for_line(0, &[&slots])?;
        rig.wait_ready()?;
        rig.kubectl.run(&["get", "configmap", "of-the-first"])?;
    }
    Ok(())
}

mod long {
    #[test]
    fn upgrade_and_rollback_survive_power_loss() -> anyhow::Result<()> {
        super::super::upgrade_roll_back_and_cut_power(super::options("bios-slots")?, 20)
    }
}
