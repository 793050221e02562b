//! Upgrades to an image that lacks a module of the machine config: the preflight check, and the boot assessment.

use anyhow::{bail, ensure};
use podium_image::cpio::Node;
use podium_image::derive::Change;
use podium_init::os_image::OsVersion;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::OsImage;
use podium_qemu_tests::scenario::{Rig, image, refused};
use podium_qemu_tests::versions::{BaseImage, MACHINES};

/// In the default image's module pack, and not needed by Podium itself.
const MODULE: &str = "tun";

/// Boots a machine whose config needs [`MODULE`], and waits until it can upgrade.
fn boot(name: &str, timings_factor: Option<u32>) -> anyhow::Result<(Rig, BaseImage)> {
    let original = BaseImage::read(&OsImage::open(&image()?)?)?;
    let mut rig = Rig::boot(&ClusterOptions {
        timings_factor,
        edit_config: |config| {
            config.machine.get_or_insert_default().modules = vec![MODULE.to_owned()];
        },
        ..crate::boot_slots::options(name)?
    })?;
    rig.wait_blessed(&original.version.to_string())?;
    Ok((rig, original))
}

/// Writes an image that cannot load [`MODULE`], and returns its path.
fn write_image_without_module(
    rig: &Rig,
    original: &BaseImage,
    change: Change,
) -> anyhow::Result<String> {
    let mut root = original.root()?;
    let Some(Node::File(_, index)) = root.get_mut("lib/modules/index") else {
        bail!("the image has no module index");
    };
    let lines = std::str::from_utf8(index)?.split_inclusive('\n');
    let kept: String =
        lines.filter(|line| !line.starts_with(&format!("packed {MODULE} "))).collect();
    ensure!(kept.len() < index.len(), "the module pack has no {MODULE}");
    *index = kept.into_bytes();
    let path = rig.cluster.layout().cluster().join("next.efi");
    std::fs::write(&path, original.derive_as(&Change { root: Some(root), ..change })?)?;
    Ok(path.display().to_string())
}

#[test]
fn loss_of_a_configured_module_is_refused_until_it_is_accepted() -> anyhow::Result<()> {
    let (mut rig, original) = boot("vm-loss-accepted", None)?;
    let unlisted_drivers = vec![MODULE.to_owned()];
    let change = Change { version: original.next(), unlisted_drivers, ..Change::default() };
    let file = write_image_without_module(&rig, &original, change)?;
    let refusal = refused(
        rig.podium(&["upgrade", &file]),
        "loss: the image lacks module/tun (used by machine.modules)",
    )?;
    let os = rig.list(MACHINES)?[0]["status"]["os"].clone();
    ensure!(os["other"].is_null(), "the refused image was written: {os}");
    ensure!(os["buildOptions"][1] == "--hardware=cloud", "{os}");

    ensure!(refusal.contains("`--accept-loss module/tun`"), "{refusal}");
    let accepting = ["upgrade", &file, "--accept-loss", "module/tun"];
    print!("{}", rig.podium(&accepting)?);
    rig.wait_blessed(&original.next().to_string())?;

    // Repeating the command keeps the way back.
    print!("{}", rig.podium(&accepting)?);
    let upgrade = rig.list("/apis/podium.dev/v1/clusterupgrades")?[0].clone();
    ensure!(upgrade["status"]["before"]["version"] == original.version.to_string(), "{upgrade}");
    Ok(())
}

#[test]
fn image_on_which_a_boot_phase_newly_fails_is_rolled_back() -> anyhow::Result<()> {
    // The factor for emulation would make the assessment last ten minutes.
    let (mut rig, original) = boot("vm-loss-unlisted", Some(1))?;
    // The manifest still lists the module, so the preflight checks pass. A lower version gets one attempt, not three.
    let version = OsVersion { minor: original.version.minor - 1, patch: 99, ..original.version };
    let file =
        write_image_without_module(&rig, &original, Change { version, ..Change::default() })?;
    refused(rig.podium(&["upgrade", &file]), "the boot phase `tuning` fails only on this image")?;
    rig.wait_blessed(&original.version.to_string())
}
