//! Rollout and rollback of an image that differs from the running one only by a kernel module.

use anyhow::ensure;
use podium_init::os_image::Manifest;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::releases::{Release, text, wait_for_image};
use podium_qemu_tests::scenario::Rig;

/// In the cloud kernel's package, but not in the default image.
const MODULE: &str = "tcp_bbr";

pub(super) fn run(release: &Release) -> anyhow::Result<()> {
    // The second machine has to fetch the image from the first.
    let options = release.new_cluster("upgrade-module")?.with_workers(1);
    let base = OsImage::open(&release.image)?;
    let variant =
        release.build_image(&options.layout.cluster().join("image"), &["--module", MODULE])?;
    ensure!(variant.version()? == base.version()?, "the images have different versions");
    ensure!(has_module(&variant)? && !has_module(&base)?, "the images do not differ by {MODULE}");

    let mut rig =
        Rig::boot(&ClusterOptions { firmware: Firmware::Uefi, registry: false, ..options })?;
    wait_for_image(&mut rig, &base)?;
    for (argument, image) in [(text(&variant.uki()).as_str(), &variant), ("--back", &base)] {
        print!("{}", release.run_on(&rig, &["upgrade", argument])?);
        wait_for_image(&mut rig, image)?;
        print!("{}", release.run_on(&rig, &["version"])?);
    }
    Ok(())
}

fn has_module(image: &OsImage) -> anyhow::Result<bool> {
    Ok(Manifest::read(&std::fs::read(image.uki())?)?.drivers.iter().any(|it| it == MODULE))
}
