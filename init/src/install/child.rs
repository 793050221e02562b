//! Installer process (`init install DISK SOURCE`): writes the boot manager, OS image and partition table to a disk. It
//! is a separate process because reading the media can take minutes, while PID 1 must feed the watchdog.
//!
//! The partition table is written last and both ends of the disk are zeroed until then, so a power loss leaves the disk
//! either blank or bootable.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::ExitCode;

use podium_init::hardware::Drive;
use podium_init::os_image::{HEAD_BYTES, Manifest, OsVersion};
use podium_init::slots::{BootCounter, Partition, Rename};
use podium_std_ext::format_chain;

use crate::disk::ext4::{self, BLOCK_BYTES};
use crate::disk::gpt::{ESP_TYPE, STATE_NAME, STATE_TYPE};
use crate::disk::{partition_table, scan};
use crate::esp;
use crate::release::Release;

/// Path of the OS image on the installer medium.
const IMAGE: &str = "podium.efi";
/// Bytes zeroed at the start of each partition, covering FAT tables and directories and any file system signature.
const CLEARED_BYTES: u64 = 8 << 20;

/// Entry point of the installer process. Reports errors on standard error.
pub(crate) fn run() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let result = match arguments.as_slice() {
        [disk, medium] if medium.starts_with("/dev/") => {
            esp::with_mounted(Path::new(medium), "iso9660", |root| install(disk, &root.join(IMAGE)))
        }
        [disk, file] => install(disk, Path::new(file)),
        _ => Err(io::Error::other("usage: init install DISK SOURCE")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            podium_init::stderr::write_last_line(&format_chain(&error));
            ExitCode::FAILURE
        }
    }
}

/// Installs an OS image on the disk at `path`: clears the disk, creates the ESP from a template, stages the image in
/// it, and writes the partition table last.
fn install(path: &str, image: &Path) -> io::Result<()> {
    let disk = Path::new(path);
    let image = File::open(image)?;
    let version = version_of(&image)?;
    let drive = Drive { path: path.to_owned(), bytes: scan::bytes_of(disk), ..Drive::default() };
    let sector_size = scan::sector_size(&drive).map_err(io::Error::other)?;
    let template = fs::read(sector_size.esp_template())?;
    let (esp_blocks, blocks) = ext4::unpack(&template).ok_or(io::ErrorKind::InvalidData)?;
    let esp = (ESP_TYPE, "PODIUM-ESP", Some(u64::from(esp_blocks) * BLOCK_BYTES));
    let mut table =
        partition_table::new(sector_size, drive.bytes, &[esp, (STATE_TYPE, STATE_NAME, None)])?;
    let esp_offset = table.offsets().next().unwrap_or_default();

    partition_table::blank(disk)?;
    for offset in table.offsets() {
        partition_table::zero(disk, offset, CLEARED_BYTES)?;
    }
    partition_table::mark_unformatted(disk, table.offsets().last().unwrap_or_default())?;
    let file = File::options().write(true).open(disk)?;
    for (number, block) in blocks {
        file.write_all_at(
            block,
            esp_offset.saturating_add(u64::from(number).saturating_mul(BLOCK_BYTES)),
        )?;
    }
    let staged = Partition::open_inside(disk, esp_offset).and_then(|mut slots| {
        let image = slots.stage(version, &image)?;
        // Add a boot counter, so that the first boot reveals whether boot counting works.
        slots.rename(&[Rename { image, tries: Some(BootCounter::NEW) }])
    });
    staged.map_err(|error| io::Error::other(format_chain(&error)))?;
    // PID 1 fills this partition when it finds STATE. Until the table is written, the first MiB must stay blank.
    partition_table::add_bios_partition(&mut table)?;
    partition_table::write(path, &table, drive.bytes)
}

/// Returns the image's version, which must be the running one: the boot manager and TPM policy come from the running
/// image.
fn version_of(image: &File) -> io::Result<OsVersion> {
    let mut head = Vec::new();
    image.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
    let mismatch =
        |reason: String| io::Error::other(format!("the image is not the one that runs: {reason}"));
    let version = Manifest::read(&head).map_err(|error| mismatch(error.to_string()))?.version;
    match Release::read().version == version.to_string() {
        true => Ok(version),
        false => Err(mismatch(format!("it is {version}"))),
    }
}
