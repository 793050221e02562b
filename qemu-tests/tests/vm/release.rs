//! `podium release`: the artifacts are complete, signed and reproducible.

use std::process::Command;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{image, podium};

/// Needs the OS image but boots no machine.
#[test]
fn release_artifacts_are_complete_and_signed() -> anyhow::Result<()> {
    let (work, image) = (tempfile::tempdir()?, image()?.display().to_string());
    let out = work.path().join("release").display().to_string();
    podium(&["release", &out, "--image", &image, "--throw-away-key"])?;
    let lines = "
        openssl pkeyutl -verify -pubin -inkey THROW-AWAY-KEY.pub -rawin -in SHA256SUMS -sigfile SHA256SUMS.sig
        sha256sum --check --quiet SHA256SUMS
        cmp podium-*.efi \"$0\"/podium-*.efi
        tar -xzf podium-*-linux-amd64.tar.gz -C ..; tar -xzf podium-*-image.tar.gz -C ..
        test -s ../share/man/man1/podium-image-load.1; test -s ../share/bash-completion/completions/podium
        ../bin/podium image iso ../again.iso --image ../image; cmp podium-*.iso ../again.iso";
    let mut shell = Command::new("sh");
    shell.args(["-exc", lines, &image]).current_dir(&out);
    debian::run(shell).context("what a user does with a release").map(drop)
}

#[test]
fn installer_from_the_image_for_virtual_machines_has_a_warning() -> anyhow::Result<()> {
    let work = tempfile::tempdir()?;
    let mut shell = Command::new("sh");
    let line = r#""$PODIUM" image iso podium.iso --image "$0" 2>&1"#;
    shell.args(["-ec", line]).arg(image()?).current_dir(&work);
    let output = String::from_utf8(debian::run(shell)?)?;
    anyhow::ensure!(output.contains("lacks the drivers for USB drives"), "{output}");
    Ok(())
}

#[test]
fn raw_and_google_disks_need_no_host_tools() -> anyhow::Result<()> {
    let work = tempfile::tempdir()?;
    let lines = r#"
        PATH=/nonexistent "$PODIUM" image disk plain.raw --format raw --size 1 --image "$0"
        PATH=/nonexistent "$PODIUM" image disk google.tar.gz --format gce --size 1 --image "$0"
        tar -xzf google.tar.gz; qemu-img compare disk.raw plain.raw; qemu-img compare plain.raw "$0"/podium-*.raw
        test "$(stat -c %s disk.raw plain.raw | uniq)" = 1073741824"#;
    let mut shell = Command::new("sh");
    shell.args(["-exc", lines]).arg(image()?).current_dir(&work);
    debian::run(shell).map(drop)
}
