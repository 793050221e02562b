//! Size budgets of the shipped binaries, which occupy memory on every machine.

use anyhow::{bail, ensure};
use podium_image::cpio::Node;
use podium_local_cluster::boot::OsImage;
use podium_qemu_tests::scenario::image;

/// For the `release` profile, about a tenth above the current sizes.
const BUDGETS_MIB: [(&str, f64); 3] = [("init", 5.1), ("node", 47.5), ("shim", 6.8)];

#[test]
fn binaries_stay_within_their_size_budgets() -> anyhow::Result<()> {
    let root = podium_image::derive::root(&std::fs::read(OsImage::open(&image()?)?.uki())?)?;
    for (name, budget) in BUDGETS_MIB {
        let Some(Node::File(_, bytes)) = root.get(name) else { bail!("the image has no {name}") };
        let size = bytes.len() as f64 / f64::from(1 << 20);
        ensure!(size <= budget, "{name} has {size:.1} MiB, and its budget is {budget} MiB");
    }
    Ok(())
}
