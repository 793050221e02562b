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
