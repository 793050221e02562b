//! Reproducible export of an image to every [`crate::export`] format. Replaces the timestamps and random IDs that
//! qemu-img writes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use sha2::{Digest as _, Sha256};

use super::OsImage;
use crate::bytes::u64_le;
use crate::export::{self, Format};
use crate::{Hardware, host_tools};

/// Size of disks that are booted directly.
const USED_GIBIBYTES: u64 = 8;
/// Size of disks that a cloud imports as a template for disks of any size.
const IMPORTED_GIBIBYTES: u64 = 1;
const SECTOR_BYTES: usize = 512;

/// Writes an image in each of its release formats. Only cloud images get the formats of cloud providers, and the
/// archive that `podium up` boots. The ISO gets the image `installer`, because users boot any ISO on a PC.
pub(super) fn write(
    image: &OsImage<'_>,
    installer: &OsImage<'_>,
    out: &Path,
) -> anyhow::Result<()> {
    let raw = &image.built.disk;
    let file = |ending: &str| image.file(out, ending);
    fs::write(file(".efi"), &image.uki)?;
    fs::write(file(".efi.sig"), format!("{}\n", image.signature))?;
    export::iso(&installer.uki, None, &[], &file(".iso"))?;
    compress(raw, &file(".raw.zst"))?;
    let work = tempfile::tempdir_in(out)?;
    // Replaces the random IDs that qemu-img writes, so that the files are reproducible.
    let id = Sha256::digest(&image.digest);
    export::disk(raw, (Format::Qcow2, USED_GIBIBYTES), None, &file(".qcow2"))?;
    export::disk(raw, (Format::Vmdk, USED_GIBIBYTES), None, &file(".vmdk"))?;
    normalize_vmdk(&file(".vmdk"), &id[..4])?;
    if image.hardware == Hardware::Metal {
        return Ok(());
    }
    export::disk(raw, (Format::Gce, IMPORTED_GIBIBYTES), None, &file(".gce.tar.gz"))?;
    let vhd = work.path().join("disk.vhd");
    export::disk(raw, (Format::Vhd, IMPORTED_GIBIBYTES), None, &vhd)?;
    normalize_vhd(&vhd, &id[..16])?;
    compress(&vhd, &file(".vhd.zst"))?;
    let local_cluster = work.path().join("rig");
    image.copy_to(&local_cluster.join("image"))?;
    pack(&local_cluster, &file("-image.tar.gz"))
}

/// Archives a directory with tar, compressed according to the file extension. Holes are detected by content, so the
/// result does not depend on the file system.
pub(super) fn pack(folder: &Path, out: &Path) -> anyhow::Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        names.push(entry?.file_name());
    }
    names.sort();
    let mut command = Command::new("tar");
    command.args(host_tools::TAR_REPRODUCIBLE).args([
        "--format=gnu",
        "--sparse",
        "--hole-detection=raw",
        "-caf",
    ]);
    host_tools::run("tar", command.arg(out).arg("-C").arg(folder).arg("--").args(names))
}

/// Compresses at the fastest level, since a disk holds only an already compressed image and zeros.
fn compress(from: &Path, to: &Path) -> anyhow::Result<()> {
    let source = File::open(from)?;
    let target = File::create(to)?;
    zstd::stream::copy_encode(source, target, 1).with_context(|| to.display().to_string())
}

/// Makes a VHD reproducible by rewriting the footer's timestamp, ID and checksum (Virtual Hard Disk Image Format
/// Specification, "Hard Disk Footer Format").
fn normalize_vhd(path: &Path, id: &[u8]) -> anyhow::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let offset = file.metadata()?.len().saturating_sub(SECTOR_BYTES as u64);
    let mut footer = [0; SECTOR_BYTES];
    file.read_exact_at(&mut footer, offset)?;
    ensure!(footer.starts_with(b"conectix"), "the output of qemu-img is not a valid VHD");
    footer[24..28].fill(0);
    footer[64..68].fill(0);
    footer[68..84].copy_from_slice(id);
    let sum: u32 = footer.iter().copied().map(u32::from).sum();
    footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    Ok(file.write_all_at(&footer, offset)?)
}

/// Makes a VMDK reproducible by rewriting the descriptor's content ID. The header gives the descriptor's offset and
/// length (Virtual Disk Format 5.0, "Hosted Sparse Extents").
fn normalize_vmdk(path: &Path, id: &[u8]) -> anyhow::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut header = [0; SECTOR_BYTES];
    file.read_exact_at(&mut header, 0)?;
    let offset = u64_le(&header, 28)? * SECTOR_BYTES as u64;
    let sectors = u64_le(&header, 36)?;
    let mut descriptor = vec![0; usize::try_from(sectors)? * SECTOR_BYTES];
    file.read_exact_at(&mut descriptor, offset)?;
    // qemu-img rewrites the text with another random ID. If that is shorter, the end of the first text remains after
    // the NUL.
    let text = std::ffi::CStr::from_bytes_until_nul(&descriptor)?.to_str()?;
    let (front, rest) =
        text.split_once("\nCID=").context("the output of qemu-img is not a valid VMDK")?;
    let (_, rest) = rest.split_once('\n').context("the output of qemu-img is not a valid VMDK")?;
    let mut normalized = format!("{front}\nCID={}\n{rest}", hex::encode(id)).into_bytes();
    normalized.resize(descriptor.len(), 0);
    Ok(file.write_all_at(&normalized, offset)?)
}
