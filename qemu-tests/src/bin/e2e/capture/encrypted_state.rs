//! Capture of an encrypted STATE's header and first block, with all that is needed to unlock it by TPM or recovery key.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use podium_image::cpio::Node;
use podium_init::os_image;
use podium_init::sealing::{SIGNER, sha256};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::disk::partition;
use podium_qemu_tests::releases::{Release, SHUTDOWN_TIMEOUT, text};
use podium_qemu_tests::scenario::Rig;

pub(super) fn capture(release: &Release, out: &Path) -> anyhow::Result<()> {
    let options = release.new_cluster("capture-encrypted")?;
    let [key, image, tpm] = ["key", "image", "tpm"].map(|it| options.layout.cluster().join(it));
    fs::create_dir_all(options.layout.cluster())?;
    release.run(&["image", "secure-boot-key", &text(&key)])?;
    let flags = ["--hardware", "metal", "--secure-boot", &text(&key)];
    save_boot_evidence(&fs::read(release.build_image(&image, &flags)?.uki())?, out)?;

    let printed = release.run(&["machine", "recovery-key", &text(&out.join("recovery.key"))])?;
    let public = printed.split_whitespace().last().context("the CLI printed no recovery key")?;
    let machine = serde_json::json!({"state": {"encryption": {"recoveryKey": public}}});
    let mut rig = Rig::prepare(&ClusterOptions {
        image,
        firmware: Firmware::Uefi,
        registry: false,
        machine: Some(serde_json::from_value(machine)?),
        ..options
    })?;
    rig.cluster.machine(0).hardware.tpm = Some(tpm.clone());
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    rig.cluster.shut_down(SHUTDOWN_TIMEOUT)?;

    fs::copy(tpm.join("tpm2-00.permall"), out.join("tpm2-00.permall"))?;
    let disk = rig.cluster.machine(0).disk();
    for (name, offset, length) in [("header", 0, 512), ("first-block", 1 << 20, 4096)] {
        let mut bytes = vec![0; length];
        File::open(&disk)?.read_exact_at(&mut bytes, partition(&disk, 2)?.start + offset)?;
        fs::write(out.join(name), bytes)?;
    }
    Ok(())
}

/// Saves the digests that systemd-stub extends PCR 11 with, the signed policy, and the signer's public key.
fn save_boot_evidence(uki: &[u8], out: &Path) -> anyhow::Result<()> {
    let sections = os_image::sections(uki)?;
    let section = |name: &str| {
        let bytes = sections.iter().find(|it| it.name == name).and_then(|it| it.of(uki));
        bytes.with_context(|| format!("the image has no section {name}"))
    };
    let mut measurements = Vec::new();
    for name in [".linux", ".osrel", ".cmdline", ".initrd"] {
        measurements.extend([sha256(&[name.as_bytes(), &[0]]), sha256(&[section(name)?])]);
    }
    fs::write(out.join("measurements"), measurements.concat())?;
    fs::write(out.join("pcr-signature.json"), section(".pcrsig")?)?;
    let root = podium_image::derive::root(uki)?;
    let Some(Node::File(_, contents)) = root.get(SIGNER.trim_start_matches('/')) else {
        bail!("the image has no {SIGNER}");
    };
    Ok(fs::write(out.join("signer"), contents)?)
}
