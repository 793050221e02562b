//! Size budgets of the shipped binaries, which occupy memory on every machine.

use anyhow::{bail, ensure};
use podium_image::cpio::Node;
use podium_local_cluster::boot::OsImage;
use podium_qemu_tests::scenario::image;

/// For each Cargo profile, at most a tenth above the current sizes. With a `node` of 59 MiB, the kernel cannot unpack the
/// root file system on a machine with 256 MiB.
const RELEASE_MIB: [(&str, f64); 3] = [("init", 5.1), ("node", 47.5), ("shim", 6.8)];
const DIST_MIB: [(&str, f64); 3] = [("init", 5.3), ("node", 53.0), ("shim", 6.7)];

/// Cloud images up to 0.4.0 made an EFI system partition of 128 MiB, which must hold the running image and the next.
const IMAGE_BYTES_MAX: u64 = 62 << 20;

#[test]
fn two_images_fit_the_boot_partition_of_earlier_releases() -> anyhow::Result<()> {
    let bytes = std::fs::metadata(OsImage::open(&image()?)?.uki())?.len();
    ensure!(bytes <= IMAGE_BYTES_MAX, "the image has {bytes} bytes");
    Ok(())
}

#[test]
fn binaries_stay_within_their_size_budgets() -> anyhow::Result<()> {
    let root = podium_image::derive::root(&std::fs::read(OsImage::open(&image()?)?.uki())?)?;
    let is_dist = std::env::var_os("PODIUM_BUILD_PROFILE").is_some_and(|profile| profile == "dist");
    for (name, budget) in if is_dist { DIST_MIB } else { RELEASE_MIB } {
        let Some(Node::File(_, bytes)) = root.get(name) else { bail!("the image has no {name}") };
        let size = bytes.len() as f64 / f64::from(1 << 20);
        ensure!(size <= budget, "{name} has {size:.1} MiB, and its budget is {budget} MiB");
    }
    Ok(())
}
