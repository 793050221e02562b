//! `podium up --disk`: the size of new disks, and the growth of existing ones.

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::machine_name;

/// Holds four volumes of 10 GiB beside the images. Disks are sparse files.
const DEFAULT_MEBIBYTES: u64 = 64 << 10;

/// Parses the size of a disk into MiB.
pub(crate) fn mebibytes(text: &str) -> anyhow::Result<u64> {
    let size = parse_size(text)?;
    ensure!((2 << 10..=4 << 20).contains(&size), "the size must be between 2G and 4T");
    Ok(size)
}

/// Parses a size such as `100G` into MiB. Units are powers of 1024, as in QEMU.
pub(super) fn parse_size(text: &str) -> anyhow::Result<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit: u32 = match text[number.len()..].to_ascii_lowercase().as_str() {
        "m" | "mb" | "mi" | "mib" => 1,
        "g" | "gb" | "gi" | "gib" => 1 << 10,
        "t" | "tb" | "ti" | "tib" => 1 << 20,
        _ => bail!("expected a size with the unit M, G or T, such as 100G"),
    };
    let size = number.trim().parse::<f64>().context("expected a size such as 100G")?;
    Ok((size * f64::from(unit)) as u64)
}

/// Grows existing disks to the requested size, and returns the size for new ones. The machines must be off; each
/// extends its STATE partition when it boots.
pub(super) fn prepare(
    layout: &Layout,
    machines: u16,
    requested_mebibytes: Option<u64>,
) -> anyhow::Result<u64> {
    let existing: Vec<Disk> = (0..machines).filter_map(|index| Disk::find(layout, index)).collect();
    let Some(requested) = requested_mebibytes else {
        return Ok(existing.first().map_or(DEFAULT_MEBIBYTES, |disk| disk.mebibytes));
    };
    for Disk { machine, mebibytes, .. } in &existing {
        ensure!(
            *mebibytes <= requested,
            "--disk: cannot shrink the disk of {machine} from {mebibytes} MiB to {requested} MiB"
        );
    }
    for Disk { path, .. } in existing {
        let grown =
            File::options().write(true).open(&path).and_then(|file| file.set_len(requested << 20));
        grown.with_context(|| format!("grow {}", path.display()))?;
    }
    Ok(requested)
}

struct Disk {
    machine: String,
    mebibytes: u64,
    path: PathBuf,
}

impl Disk {
    fn find(layout: &Layout, index: u16) -> Option<Self> {
        let path = layout.machine(index).join("disk.raw");
        let mebibytes = path.metadata().ok()?.len().div_ceil(1 << 20);
        Some(Self { machine: machine_name(index), mebibytes, path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_need_a_unit_and_are_bounded() {
        for text in ["512G", "512Gi", "512 GiB", "512gb", "524288M", "0.5T"] {
            assert_eq!(mebibytes(text).expect(text), 512 << 10);
        }
        for text in ["", "20", "G", "1G", "-8G", "5T", "1e99T", "20é"] {
            assert!(mebibytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn existing_disks_grow_only_on_request_and_never_shrink() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let layout = Layout::new(directory.path(), "demo")?;
        assert_eq!(prepare(&layout, 2, None)?, DEFAULT_MEBIBYTES);
        std::fs::create_dir_all(layout.machine(0))?;
        let disk = File::create(layout.machine(0).join("disk.raw"))?;
        disk.set_len(8 << 20)?;
        assert_eq!(prepare(&layout, 2, None)?, 8);
        assert_eq!(prepare(&layout, 2, Some(16))?, 16);
        assert!(prepare(&layout, 2, Some(8)).is_err());
        assert_eq!(disk.metadata()?.len(), 16 << 20);
        Ok(())
    }
}
