//! The interface to GRUB, which selects the slot on a machine that boots by BIOS. Its script is
//! `image/src/bios/grub.cfg`.
//!
//! GRUB cannot rename a file, so it cannot count a boot as systemd-boot does. It appends the file's name to a list in
//! its environment block instead, and PID 1 moves the count into the name. An entry refers to a name with its counter,
//! so the rename voids it, and a power loss before the list is cleared counts nothing twice. Between boots the names
//! alone decide, as with UEFI.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::{BootCounter, Rename, Slot};

/// The environment block on the EFI system partition.
pub const ENVIRONMENT: &str = "loader/grubenv";
/// One sector, so that a write is atomic.
pub const ENVIRONMENT_BYTES: usize = 512;
/// The loader for a disk, in the initramfs: the boot sector, followed by GRUB's core image.
pub const DISK_LOADER: &str = "/lib/podium/grub/disk.img";
/// The BIOS boot partition, which holds the core image. It fills the space between the partition table and the first
/// MiB.
pub const CORE_FIRST_SECTOR: u64 = 34;
pub const CORE_LAST_SECTOR: u64 = 2047;
pub const CORE_PARTITION_NAME: &str = "PODIUM-BIOS";
/// The part of the first sector that is code. The disk signature and the protective MBR's partitions follow.
pub const BOOT_CODE_BYTES: usize = 440;

const SECTOR_BYTES: usize = 512;
const CORE_OFFSET: u64 = CORE_FIRST_SECTOR * SECTOR_BYTES as u64;
const CORE_BYTES_MAX: u64 = (CORE_LAST_SECTOR + 1) * SECTOR_BYTES as u64 - CORE_OFFSET;
const SIGNATURE: &str = "# GRUB Environment Block\n";
/// The kernel parameter in which GRUB passes the UUID of the EFI system partition.
const BOOT_PARTITION: &str = "podium.boot=";

/// Returns an environment block of `bytes` bytes, or `None` if the variables do not fit. Values must not have
/// backslashes or line breaks.
pub fn encode_block(variables: &[(&str, &str)], bytes: usize) -> Option<Vec<u8>> {
    let mut block = SIGNATURE.as_bytes().to_vec();
    for (name, value) in variables {
        block.extend(format!("{name}={value}\n").bytes());
    }
    if block.len() > bytes {
        return None;
    }
    block.resize(bytes, b'#');
    Some(block)
}

/// Returns the contents of [`ENVIRONMENT`] with no attempts. `once` is the file name of the image for the next boot
/// only.
pub fn encode_environment(once: Option<&str>) -> Vec<u8> {
    let variables = once.map(|name| ("once", name));
    // A slot's file name has at most 30 bytes.
    encode_block(variables.as_slice(), ENVIRONMENT_BYTES).unwrap_or_default()
}

/// Plans moving the attempts that GRUB has recorded into the slots' boot counters.
pub(super) fn plan_counting(environment: &[u8], slots: &[Slot]) -> Vec<Rename> {
    let text = String::from_utf8_lossy(environment);
    // GRUB writes the variable with the first attempt.
    let attempts = text.lines().find_map(|line| line.strip_prefix("attempts=")).unwrap_or_default();
    let mut renames = Vec::new();
    for slot in slots {
        let Some(BootCounter { left, done }) = slot.tries else { continue };
        let name = slot.stem().file_name(slot.tries);
        let count = attempts.split(' ').filter(|attempt| *attempt == name).count();
        let count = u16::try_from(count).unwrap_or(u16::MAX);
        if count > 0 {
            let tries =
                BootCounter { left: left.saturating_sub(count), done: done.saturating_add(count) };
            renames.push(Rename { image: slot.image, tries: Some(tries) });
        }
    }
    renames
}

/// Returns the UUID of the partition from which GRUB booted this image, or `None` if GRUB did not boot it from a slot.
pub fn read_boot_partition() -> Option<String> {
    let command_line = std::fs::read_to_string("/proc/cmdline").ok()?;
    let mut parameters = command_line.split_whitespace();
    let id = parameters.find_map(|parameter| parameter.strip_prefix(BOOT_PARTITION))?;
    Some(id.to_ascii_lowercase())
}

/// Writes a [`DISK_LOADER`] to a disk that has a BIOS boot partition. The boot code comes last, so it never starts a
/// partial core image.
///
/// # Errors
/// Fails if the loader does not fit, or the disk cannot be written.
pub fn write_loader(disk: &File, loader: &[u8]) -> io::Result<()> {
    let (Some(code), Some(core)) = (loader.get(..BOOT_CODE_BYTES), loader.get(SECTOR_BYTES..))
    else {
        return Err(io::ErrorKind::UnexpectedEof.into());
    };
    if core.len() as u64 > CORE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    disk.write_all_at(core, CORE_OFFSET)?;
    disk.sync_data()?;
    disk.write_all_at(code, 0)?;
    disk.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os_image::OsImageId;

    fn slot(version: &str, tries: Option<BootCounter>) -> Slot {
        let image = OsImageId { version: version.parse().unwrap(), build: None };
        Slot { image, rebuild: false, tries, bytes: 1 }
    }

    #[test]
    fn attempts_are_counted_once() {
        let attempts = " podium-0.2.0+3-0.efi podium2-0.2.0+3-0.efi podium-0.2.0+3-0.efi";
        let environment = encode_block(&[("attempts", attempts)], ENVIRONMENT_BYTES).unwrap();
        let (good, new) = (slot("0.1.0", None), slot("0.2.0", Some(BootCounter::NEW)));
        let tries = Some(BootCounter { left: 1, done: 2 });
        assert_eq!(plan_counting(&environment, &[good, new]), [Rename { image: new.image, tries }]);
        assert_eq!(plan_counting(&environment, &[good, Slot { tries, ..new }]), []);
    }

    #[test]
    fn oversized_loader_leaves_the_disk_untouched() {
        let disk = tempfile::tempfile().unwrap();
        let error = write_loader(&disk, &vec![1; 1 << 20]).unwrap_err();
        assert_eq!(
            (error.kind(), disk.metadata().unwrap().len()),
            (io::ErrorKind::FileTooLarge, 0)
        );
    }

    #[test]
    fn grub_environment_format_matches_its_fixtures() {
        podium_formats::Format::new("grub-environment", 1)
            .bytes("path", ENVIRONMENT)
            .bytes("once", encode_environment(Some("podium-0.1.0+1-0.efi")))
            .bytes("kernel-parameter", BOOT_PARTITION)
            .check();
    }
}
