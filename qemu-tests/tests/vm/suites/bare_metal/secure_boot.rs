//! Secure Boot tests under OVMF, with a STATE partition that swtpm unlocks.

use std::path::Path;

use anyhow::{Context as _, ensure};
use podium_image::derive::Change;
use podium_image::secure_boot::Signer;
use podium_init::slots::BootCounter;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, podium, refused};
use podium_qemu_tests::versions::{BaseImage, NextVersion};

use super::{Metal, to_ready};

/// Name of the object that must survive every reboot.
const MARK: &str = "what-outlives-all-this";

#[test]
fn only_our_image_opens_state() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut rig = Rig::prepare(&metal.options("secure", 1)?)?;
    let folder = rig.cluster.layout().cluster();
    let key = folder.join("recovery.key").display().to_string();
    let said = podium(&["machine", "recovery-key", &key])?;
    let public = said.split_whitespace().last().context("no key")?;
    let machine =
        format!("{{install: {{disk: {{}}}}, state: {{encryption: {{recoveryKey: '{public}'}}}}}}");
    let medium = Some((
        metal.iso(&rig, Some(&rig.config_with(&format!("machine: {machine}"))?))?,
        Bus::Sata,
    ));
    let (vm, tpm) = (rig.cluster.machine(0), Some(folder.join("tpm")));
    vm.empty_disk()?;
    vm.hardware = VirtualHardware {
        offers_config: false,
        medium,
        secure_boot: true,
        tpm,
        ..VirtualHardware::default()
    };
    // STATE is sealed before the firmware has keys and opened after: PCR 7 differs.
    to_ready(&mut rig, 0, "a CD, encrypted, keys enrolled", |rig| is_opened(rig).map(drop))?;
    rig.wait_blessed(env!("CARGO_PKG_VERSION"))?;
    rig.until("a write", |rig| Ok(rig.write(0, MARK)?.then_some(())))?;
    rig.cluster.machine(0).hardware.medium = None;

    let steps = an_upgrade_opens_it(metal, &mut rig)
        .and_then(|()| a_changed_image_does_not_boot(metal, &mut rig))
        .and_then(|()| another_firmware_opens_it(&mut rig))
        .and_then(|()| another_machine_needs_the_key(&mut rig, &folder, &key));
    steps.with_context(|| rig.cluster.consoles())?;
    ensure!(rig.written(0)?.contains(MARK), "a stored object was lost");
    rig.cluster.inject(&Fault::PowerOff(0))?;
    let token = std::fs::read_to_string(folder.join("token"))?;
    let shown = rig.cluster.machine(0).flip_bits(token.trim().as_bytes())?;
    ensure!(shown == 0, "the disk shows the token");
    Ok(())
}

fn is_opened(rig: &mut Rig) -> anyhow::Result<String> {
    rig.wait_for_line(0, &["state", "encrypted, found on"])
}

fn an_upgrade_opens_it(metal: &Metal, rig: &mut Rig) -> anyhow::Result<()> {
    let signer = Some(Signer::open(&metal.folder.join("key"))?);
    let image = OsImage::open(&metal.folder.join("image"))?;
    let next = NextVersion::changed(&image, Change { signer, ..Change::default() })?;
    next.upload(rig, 0)?;
    next.ask(rig)?;
    rig.wait_for_line(0, &[&format!("version {} is blessed", next.version)])?;
    rig.wait_ready()?;
    println!("after an upgrade to {}, the TPM opens STATE", next.version);
    Ok(())
}

/// Changes one character of a signed image's kernel command line, and checks that it no longer boots.
fn a_changed_image_does_not_boot(metal: &Metal, rig: &mut Rig) -> anyhow::Result<()> {
    let original = BaseImage::read(&OsImage::open(&metal.folder.join("image"))?)?;
    let (version, signer) = (original.later(2), Some(Signer::open(&metal.folder.join("key"))?));
    let command_line = "signed=yes".to_owned();
    let mut image =
        original.derive_as(&Change { version, signer, command_line, ..Change::default() })?;
    let at = image.windows(10).position(|it| it == b"signed=yes").context("no command line")?;
    image[at + 7..at + 10].copy_from_slice(b"not");
    rig.cluster.inject(&Fault::PowerOff(0))?;
    rig.cluster.machine(0).put(version, &image, BootCounter { left: 1, done: 0 })?;
    rig.cluster.power_on()?;
    let refusal = rig.wait_for_line(0, &[&format!("podium-{version}"), "Access Denied"])?;
    println!("a changed image: {}", refusal.trim());
    ensure!(!rig.console(0).contains(&format!("Podium {version} on Linux")));
    rig.cluster.inject(&Fault::PowerOff(0))
}

fn another_firmware_opens_it(rig: &mut Rig) -> anyhow::Result<()> {
    rig.cluster.machine(0).hardware.secure_boot = false;
    to_ready(rig, 0, "another firmware, encrypted", |rig| is_opened(rig).map(drop))
}

fn another_machine_needs_the_key(rig: &mut Rig, folder: &Path, key: &str) -> anyhow::Result<()> {
    let other = folder.join("other.key").display().to_string();
    podium(&["machine", "recovery-key", &other])?;
    rig.cluster.inject(&Fault::PowerOff(0))?;
    rig.cluster.machine(0).hardware.tpm = Some(folder.join("another-tpm"));
    to_ready(rig, 0, "another machine, with the recovery key", |rig| {
        let [address, fingerprint] = rig.wait_for_fingerprint(0, "unlock")?;
        println!("{}", rig.wait_for_line(0, &["state", "locked"])?);
        let run = |command, more: [&str; 2]| {
            podium(
                &[&["machine", command, &address, "--fingerprint", &fingerprint], &more[..]]
                    .concat(),
            )
        };
        refused(run("setup", ["--file", &rig.config_with("")?]), "not waiting for a config")?;
        refused(run("unlock", ["--key", &other]), "not the recovery key")?;
        run("unlock", ["--key", key]).map(drop)
    })?;
    rig.cluster.inject(&Fault::PowerOff(0))?;
    to_ready(rig, 0, "that machine again, by itself", |rig| is_opened(rig).map(drop))
}
