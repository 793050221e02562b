//! UEFI variables through which PID 1 communicates with the boot manager (UAPI Boot Loader Interface).
//!
//! efivarfs is mounted only while in use, because deleting a variable can make a machine permanently unbootable.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use podium_init::Architecture;
use podium_init::slots::grub;
use rustix::fs::{IFlags, ioctl_setflags};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::disk::gpt::Partition;
use crate::modules::{ModuleList, ModuleLoader};

const FIRMWARE: &str = "/sys/firmware/efi";
const VARIABLES: &str = "/sys/firmware/efi/efivars";
/// Vendor GUID of the boot manager's variables, appended to each name.
const OWNER: &str = "4a67b082-0a4c-41cf-b6c7-440b29bb8c4f";
/// Vendor GUID of the UEFI global variables.
const GLOBAL: &str = "8be4df61-93ca-11d2-aa0d-00e098032b8c";
/// Name of the entry in the firmware's boot menu.
const NAME: &str = "Podium";
/// Non-volatile, with boot service and runtime access.
const ATTRIBUTES: u32 = 7;

/// Whether the machine was started by UEFI.
pub(crate) fn is_uefi() -> bool {
    Path::new(FIRMWARE).exists()
}

/// Whether GRUB started the image from a slot, as it does on a machine with a BIOS.
pub(crate) fn is_grub() -> bool {
    grub::read_boot_partition().is_some()
}

/// Makes systemd-boot start this image on the next boot only.
pub(crate) fn boot_once(modules: &mut ModuleLoader, image: &str) -> io::Result<()> {
    with_variables(modules, || write(&variable("LoaderEntryOneShot", OWNER), &utf16(image)))
}

/// Puts this partition's boot manager first in the UEFI boot order, ahead of removable media and network boot.
pub(crate) fn boot_first(modules: &mut ModuleLoader, partition: &Partition) -> io::Result<()> {
    let option = load_option(partition);
    with_variables(modules, || {
        let path = |number: u16| variable(&format!("Boot{number:04X}"), GLOBAL);
        // The description follows the attributes and the length of the device path.
        let is_podium_entry = |option: Vec<u8>| {
            option.get(6..).is_some_and(|description| description.starts_with(&utf16(NAME)))
        };
        // Take the first entry that is free or was written by an earlier installation.
        let number =
            (0..=u16::MAX).find(|number| read(&path(*number)).map_or(true, is_podium_entry));
        let number = number.ok_or(io::ErrorKind::StorageFull)?;
        write(&path(number), &option)?;
        let entry = number.to_le_bytes();
        let order_variable = variable("BootOrder", GLOBAL);
        let old_order = read(&order_variable).unwrap_or_default();
        let others = old_order.as_chunks().0.iter().filter(|other| **other != entry);
        let new_order: Vec<u8> = std::iter::once(&entry).chain(others).flatten().copied().collect();
        write(&order_variable, &new_order)
    })
}

/// Builds an `EFI_LOAD_OPTION` (UEFI 2.10, 3.1.3) whose device path has a GPT partition node, a file node and an end
/// node (10.3.5).
fn load_option(partition: &Partition) -> Vec<u8> {
    const ACTIVE: u32 = 1;
    // The type and subtype of each device path node.
    const HARD_DRIVE: [u8; 2] = [4, 1];
    const FILE_PATH: [u8; 2] = [4, 4];
    const END_OF_PATH: [u8; 2] = [0x7f, 0xff];
    // The partition format and the signature type of a hard drive node.
    const GPT_WITH_GUID: [u8; 2] = [2, 2];
    let length = |bytes: usize| u16::try_from(bytes).unwrap_or_default().to_le_bytes();
    let node = |kind: [u8; 2], data: &[u8]| {
        [&kind[..], &length(data.len().saturating_add(4)), data].concat()
    };
    let Partition { number, first, last, id, .. } = partition;
    let sectors = last.saturating_sub(*first).saturating_add(1);
    let drive = [
        &number.to_le_bytes()[..],
        &first.to_le_bytes(),
        &sectors.to_le_bytes(),
        &id.0,
        &GPT_WITH_GUID,
    ];
    let file = utf16(&format!(r"\EFI\BOOT\BOOT{}.EFI", Architecture::HOST.efi_suffix()));
    let path = [node(HARD_DRIVE, &drive.concat()), node(FILE_PATH, &file), node(END_OF_PATH, &[])]
        .concat();
    [&ACTIVE.to_le_bytes()[..], &length(path.len()), &utf16(NAME), &path].concat()
}

/// Returns true if a boot manager started the image. An installed disk has one; installer media do not.
pub(crate) fn has_boot_manager(modules: &mut ModuleLoader) -> bool {
    if !is_uefi() {
        return is_grub();
    }
    with_variables(modules, || read(&variable("LoaderEntrySelected", OWNER))).is_ok()
}

/// Returns the UUID of the partition that the boot manager was loaded from, if any.
pub(crate) fn loader_partition(modules: &mut ModuleLoader) -> Option<String> {
    if !is_uefi() {
        return grub::read_boot_partition();
    }
    let value = with_variables(modules, || read(&variable("LoaderDevicePartUUID", OWNER))).ok()?;
    let units = value.as_chunks::<2>().0;
    let units: Vec<u16> = units.iter().map(|unit| u16::from_le_bytes(*unit)).collect();
    Some(String::from_utf16_lossy(&units).trim_end_matches('\0').to_ascii_lowercase())
}

fn variable(name: &str, owner: &str) -> PathBuf {
    Path::new(VARIABLES).join(format!("{name}-{owner}"))
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect()
}

fn read(variable: &Path) -> io::Result<Vec<u8>> {
    Ok(fs::read(variable)?.get(size_of_val(&ATTRIBUTES)..).unwrap_or_default().to_vec())
}

fn write(variable: &Path, value: &[u8]) -> io::Result<()> {
    if let Ok(old) = File::open(variable) {
        // Clear the immutable flag, which the kernel sets to prevent accidental deletion.
        ioctl_setflags(&old, IFlags::empty())?;
    }
    // A variable must be set in a single write.
    let value = [&ATTRIBUTES.to_le_bytes(), value].concat();
    let mut file = File::options().write(true).create(true).truncate(false).open(variable)?;
    match file.write(&value)? {
        written if written == value.len() => Ok(()),
        _ => Err(io::ErrorKind::WriteZero.into()),
    }
}

fn with_variables<T>(
    modules: &mut ModuleLoader,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    // Ignore load errors: the mount below then fails.
    modules.load_list(ModuleList::Variables);
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("efivarfs", VARIABLES, "efivarfs", flags, None)?;
    let result = work();
    unmount(VARIABLES, UnmountFlags::DETACH)?;
    result
}
