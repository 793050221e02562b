//! Disk theft test: the disk of a voter with a TPM reveals nothing. [`super::secure_boot`] tests that its own machine can unlock it.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use podium_local_cluster::disk::partition;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, podium};

use super::{Metal, to_ready};

const SECRET: &str = "what-a-thief-must-not-read";
/// Where STATE has the signature by which other programs see that it is in use.
const LUKS_SIGNATURE_OFFSET: u64 = 16 << 10;
/// Where STATE has a copy of its header.
const HEADER_COPY_OFFSET: u64 = (1 << 20) - 4096;
/// The dm-crypt sector size.
const BLOCK_BYTES: usize = 4096;

#[test]
fn the_disk_of_a_voter_with_a_tpm_opens_no_secret() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut options = metal.options("stolen", 1)?;
    // A small disk, because the test reads all of it.
    options.disk_mebibytes = 2 << 10;
    let mut rig = Rig::prepare(&options)?;
    let folder = rig.cluster.layout().cluster();
    let said =
        podium(&["machine", "recovery-key", &folder.join("recovery.key").display().to_string()])?;
    let public = said.split_whitespace().last().context("no key")?;
    let machine = format!(
        "machine: {{install: {{disk: {{}}}}, state: {{encryption: {{recoveryKey: '{public}'}}}}}}"
    );
    let medium = Some((metal.iso(&rig, Some(&rig.config_with(&machine)?))?, Bus::Sata));
    let (vm, tpm) = (rig.cluster.machine(0), Some(folder.join("tpm")));
    vm.empty_disk()?;
    vm.hardware =
        VirtualHardware { offers_config: false, medium, tpm, ..VirtualHardware::default() };
    to_ready(&mut rig, 0, "a CD, encrypted", |_| Ok(()))?;
    rig.kubectl.run(&["create", "secret", "generic", SECRET, "--from-literal=it=is-secret"])?;
    let said = rig.podium(&["rotate", "store-keys"])?;
    ensure!(said.contains("has key 2, sealed with the machine"), "{said}");
    rig.cluster.inject(&Fault::PowerOff(0))?;

    let vm = rig.cluster.machine(0);
    println!("{} blocks of STATE are written, and all are noise", noise(&vm.disk())?);
    // The search includes the boot partition.
    let token = std::fs::read_to_string(folder.join("token"))?;
    for secret in [SECRET, token.trim()] {
        ensure!(vm.flip_bits(secret.as_bytes())? == 0, "the disk shows a secret");
    }
    (vm.hardware.medium, vm.hardware.tpm) = (None, Some(folder.join("the-thiefs-tpm")));
    vm.power_on()?;
    println!("in the thief's machine: {}", rig.wait_for_line(0, &["state", "locked"])?.trim());
    Ok(())
}

/// Checks that STATE looks encrypted: apart from the header, its copy and the signature, each block is blank or has a near-uniform byte distribution. Returns the number of
/// non-blank blocks.
fn noise(disk: &Path) -> anyhow::Result<usize> {
    let (file, state) = (File::open(disk)?, partition(disk, 2)?);
    let (mut block, mut written) = ([0; BLOCK_BYTES], 0);
    let mut header = [0; BLOCK_BYTES];
    file.read_exact_at(&mut header, state.start)?;
    for at in (state.start..state.end - BLOCK_BYTES as u64).step_by(BLOCK_BYTES).skip(1) {
        file.read_exact_at(&mut block, at)?;
        if at == state.start + LUKS_SIGNATURE_OFFSET {
            // The magic number, version, label and offset.
            let fields: Vec<u8> = block.into_iter().filter(|byte| *byte != 0).collect();
            ensure!(
                fields == b"SKUL\xba\xbe\x02PODIUM-STATE\x40",
                "the signature has more: {fields:?}"
            );
            continue;
        }
        let is_header_copy = at == state.start + HEADER_COPY_OFFSET && block == header;
        if is_header_copy || block == [0; BLOCK_BYTES] {
            continue;
        }
        let mut counts = [0; 256];
        block.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        let (seen, most) = (counts.iter().filter(|it| **it > 0).count(), counts.iter().max());
        ensure!(seen > 250 && most < Some(&64), "the block at {at} is not encrypted");
        written += 1;
    }
    ensure!(written > 100, "only {written} blocks are written: is this STATE?");
    Ok(written)
}
