//! BIOS boot with Debian's GRUB, which starts the kernel inside the same UKI that UEFI boots.
//!
//! ```text
//! boot sector ──► core image ──► loader/grub.cfg ──► the UKI's boot entry ──► its .linux and .initrd sections
//! ```
//!
//! GRUB cannot parse a UKI. The boot entry is an environment block at a fixed offset of the file, which gives the
//! sectors of the two sections and the kernel command line. [`podium_init::slots::grub`] describes boot counting.

use anyhow::{Context as _, Result, ensure};
use podium_init::os_image::sections;
use podium_init::slots::grub;

use crate::bytes::put;
use crate::deb::{self, Tree};

mod core_image;

pub(crate) const SCRIPT: &str = include_str!("bios/grub.cfg");
pub(crate) const SCRIPT_PATH: &str = "loader/grub.cfg";
/// The El Torito boot image in the initramfs, and the boot sector that starts it from a USB drive.
pub(crate) const CD_LOADER: &str = "lib/podium/grub/cd.img";
pub(crate) const HYBRID_BOOT_SECTOR: &str = "lib/podium/grub/hybrid.img";
/// The place of the boot entry in a UKI, which the script repeats. It leaves room for the stub before it, and for the
/// manifest after it.
const ENTRY_OFFSET: usize = 384 * SECTOR_BYTES;
const ENTRY_BYTES: usize = 8 * SECTOR_BYTES;
const SECTOR_BYTES: usize = 512;
/// In the boot sector: the address of the core image, and a jump that two `nop` replace on a hard disk.
const CORE_ADDRESS_OFFSET: usize = 0x5c;
const DRIVE_CHECK_OFFSET: usize = 0x66;

/// Builds the loaders from the package `grub-pc-bin`, and returns them by path in the initramfs.
pub(crate) fn build_loaders(package: &[u8]) -> Result<Tree> {
    const DIRECTORY: &str = "usr/lib/grub/i386-pc/";
    let files = deb::files(package, |path| path.starts_with(DIRECTORY))?.files.into_iter();
    let files: Tree = files.map(|(path, bytes)| (path.replace(DIRECTORY, ""), bytes)).collect();
    let read = |name| core_image::read(&files, name);

    let mut disk = read("boot.img")?.to_vec();
    put(&mut disk, CORE_ADDRESS_OFFSET, &grub::CORE_FIRST_SECTOR.to_le_bytes())?;
    put(&mut disk, DRIVE_CHECK_OFFSET, &[0x90, 0x90])?;
    disk.extend(core_image::build(&files, "(,gpt1)/loader", grub::CORE_FIRST_SECTOR)?);
    // xorriso fills in the address.
    let cd = [read("cdboot.img")?, &core_image::build(&files, "/loader", 1)?].concat();
    Ok(Tree::from([
        (grub::DISK_LOADER.trim_start_matches('/').to_owned(), disk),
        (CD_LOADER.to_owned(), cd),
        (HYBRID_BOOT_SECTOR.to_owned(), read("boot_hybrid.img")?.to_vec()),
    ]))
}

/// Returns the files that GRUB needs on the EFI system partition.
pub(crate) fn list_esp_files() -> Tree {
    Tree::from([
        (SCRIPT_PATH.to_owned(), SCRIPT.into()),
        (grub::ENVIRONMENT.to_owned(), grub::encode_environment(None)),
    ])
}

/// Returns the start of the first section after this stub: a comment that reaches to the end of the boot entry.
pub(crate) fn reserve_entry(stub: &[u8]) -> Result<String> {
    let padding = ENTRY_OFFSET.checked_sub(stub.len().next_multiple_of(SECTOR_BYTES) + 1);
    let padding = padding.context("the EFI stub is too large for the BIOS boot entry")?;
    Ok(format!("{}\n{}\n", "#".repeat(padding), "#".repeat(ENTRY_BYTES)))
}

/// Fills in the boot entry of an unsigned UKI. Its lines look like those of the manifest, whose readers ignore unknown
/// keys.
pub(crate) fn write_entry(uki: &mut [u8], command_line: &str) -> Result<()> {
    let sections = sections(uki)?;
    let locate = |name: &str| {
        let section = sections.iter().find(|section| section.name == name);
        let section = section.with_context(|| format!("the UKI has no section {name}"))?;
        ensure!(section.offset % SECTOR_BYTES == 0, "the section {name} is not sector-aligned");
        Ok(format!("{}+{}", section.offset / SECTOR_BYTES, section.length.div_ceil(SECTOR_BYTES)))
    };
    let kernel = locate(".linux")?;
    let initramfs = locate(".initrd")?;
    // GRUB would escape these characters, which only the config URL can have.
    let command_line = command_line.replace('\\', "%5C").replace('\'', "%27");
    let variables =
        [("kernel", &*kernel), ("initramfs", &*initramfs), ("command_line", &*command_line)];
    let entry = grub::encode_block(&variables, ENTRY_BYTES);
    Ok(put(uki, ENTRY_OFFSET, &entry.context("the kernel command line is too long")?)?)
}

#[cfg(test)]
mod tests {
    use podium_init::os_image::{HEAD_BYTES, Manifest};

    use super::*;
    use crate::uki::{UkiSections, assemble};

    #[test]
    fn boot_entry_locates_the_kernel_and_keeps_the_manifest_readable() {
        let stub = std::fs::read("/usr/lib/systemd/boot/efi/linuxx64.efi.stub").unwrap();
        let manifest = Manifest { architecture: "amd64".into(), bios: true, ..Manifest::default() };
        let uki = assemble(&UkiSections {
            stub: &stub,
            manifest: &manifest,
            command_line: "quiet podium.config=http://a/it's",
            os_release: "",
            uname: "6.12",
            kernel: &[b'k'; 513],
            initramfs: &[b'i'; HEAD_BYTES],
            signer: None,
        })
        .unwrap();
        assert!(SCRIPT.contains("(image)384+8 "));
        let entry = std::str::from_utf8(&uki[384 * 512..][..8 * 512]).unwrap();
        let value = |key| entry.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        let read_sectors = |key| {
            let (first, count) = value(key).split_once('+').unwrap();
            &uki[first.parse::<usize>().unwrap() * 512..][..count.parse::<usize>().unwrap() * 512]
        };
        assert_eq!(read_sectors("kernel="), [&[b'k'; 513][..], &[0; 511]].concat());
        assert_eq!(read_sectors("initramfs="), [b'i'; HEAD_BYTES]);
        assert_eq!(value("command_line="), "quiet podium.config=http://a/it%27s");
        let read = Manifest::read(&uki[..HEAD_BYTES]).unwrap();
        assert_eq!(Manifest { contents: [].into(), ..read }, manifest);
    }
}
