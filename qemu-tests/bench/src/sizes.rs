//! Sizes of the unified kernel image (UKI) and of its binaries.

use super::Bench;
use super::statistics::Table;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut table = Table::new("Size", &["item", "MiB"]);
    let parts = [
        ("UKI", bench.image.uki()),
        ("kernel", bench.image.kernel()),
        ("initramfs, compressed", bench.image.initramfs()),
        ("`init`", bench.programs.join("init")),
        ("`node`", bench.programs.join("node")),
        ("`shim`", bench.programs.join("shim")),
    ];
    for (name, path) in parts {
        let mebibytes = std::fs::metadata(&path)?.len() as f64 / f64::from(1 << 20);
        table.row(&[name.to_owned(), format!("{mebibytes:.1}")]);
    }
    Ok(table.finish())
}
