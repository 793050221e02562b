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
/// Vendor GUID of Podium's own variable.
const PODIUM: &str = "706f6469-756d-4e5f-8368-616e646f7672";
/// The entry that systemd-boot starts once. It deletes the variable when it reads it, and ignores an unknown entry.
const ONE_SHOT: &str = "LoaderEntryOneShot";
/// A copy of [`ONE_SHOT`] from when the installed disk was last requested. If both still have the same value, the
/// firmware has not started that disk.
const HAND_OVER: &str = "PodiumHandOver";
/// The value of [`ONE_SHOT`] in a hand-over, unless an upgrade has set it.
const NO_ENTRY: &str = "hand-over";
/// Name of the entry in the firmware's boot menu.
const NAME: &str = "Podium";
/// Non-volatile, with boot service and runtime access.
const ATTRIBUTES: u32 = 7;

/// What UEFI's variables report about this boot.
#[derive(Clone, Debug, Default)]
pub(crate) struct BootVariables {
    pub(crate) has_boot_manager: bool,
    /// Whether the kernel was started as part of its UKI.
    pub(crate) has_stub: bool,
    /// The path of the first program that the firmware has started. Empty if it is unknown.
    pub(crate) image_path: String,
    pub(crate) has_secure_boot: bool,
    /// Whether the firmware has started this image again after [`boot_next`].
    pub(crate) was_hand_over_ignored: bool,
}

/// Whether the machine was started by UEFI.
pub(crate) fn is_uefi() -> bool {
    Path::new(FIRMWARE).exists()
}

/// Whether GRUB started the image from a slot, as it does on a machine with a BIOS.
pub(crate) fn is_grub() -> bool {
    grub::read_boot_partition().is_some()
}

/// Reads the variables of this boot. A hand-over that the firmware has ignored is reported once, so that the next boot
/// tries again.
pub(crate) fn read_boot_variables(modules: &mut ModuleLoader) -> io::Result<BootVariables> {
    with_variables(modules, || {
        let find = |name: &str, owner: &str| read_optional(&variable(name, owner));
        let one_shot = find(ONE_SHOT, OWNER)?;
        let was_hand_over_ignored = one_shot.is_some() && one_shot == find(HAND_OVER, PODIUM)?;
        if was_hand_over_ignored {
            // If this fails, later boots wait in the installer too.
            let _ = write(&variable(HAND_OVER, PODIUM), &utf16(""));
        }
        Ok(BootVariables {
            has_boot_manager: find("LoaderEntrySelected", OWNER)?.is_some(),
            has_stub: find("StubInfo", OWNER)?.is_some(),
            image_path: from_utf16(&find("LoaderImageIdentifier", OWNER)?.unwrap_or_default()),
            has_secure_boot: find("SecureBoot", GLOBAL)?.is_some_and(|value| value != [0]),
            was_hand_over_ignored,
        })
    })
}

/// Makes systemd-boot start this image on the next boot only.
pub(crate) fn boot_once(modules: &mut ModuleLoader, image: &str) -> io::Result<()> {
    with_variables(modules, || {
        // The copy from an earlier hand-over may name the same image.
        if variable(HAND_OVER, PODIUM).exists() {
            write(&variable(HAND_OVER, PODIUM), &utf16(""))?;
        }
        write(&variable(ONE_SHOT, OWNER), &utf16(image))
    })
}

/// Puts this partition's boot manager first in the UEFI boot order, ahead of removable media and network boot.
pub(crate) fn boot_first(modules: &mut ModuleLoader, partition: &Partition) -> io::Result<()> {
    with_variables(modules, || {
        let entry = write_entry(partition)?;
        let order_variable = variable("BootOrder", GLOBAL);
        let old_order = read_optional(&order_variable)?.unwrap_or_default();
        let others = old_order.as_chunks().0.iter().filter(|other| **other != entry);
        let new_order: Vec<u8> = std::iter::once(&entry).chain(others).flatten().copied().collect();
        write(&order_variable, &new_order)
    })
}

/// Makes the firmware start this partition's boot manager on the next boot only. Unlike the boot order, this also works
/// where a hypervisor or the firmware resets that order.
pub(crate) fn boot_next(modules: &mut ModuleLoader, partition: &Partition) -> io::Result<()> {
    with_variables(modules, || {
        let one_shot_variable = variable(ONE_SHOT, OWNER);
        let one_shot = read_optional(&one_shot_variable)?.unwrap_or_else(|| utf16(NO_ENTRY));
        write(&variable("BootNext", GLOBAL), &write_entry(partition)?)?;
        write(&one_shot_variable, &one_shot)?;
        write(&variable(HAND_OVER, PODIUM), &one_shot)
    })
}

/// Writes the boot entry for this partition, and returns its number. It replaces one of an earlier installation.
fn write_entry(partition: &Partition) -> io::Result<[u8; 2]> {
    /// Firmware numbers its own entries from 0, and has far fewer.
    const SEARCHED_MAX: u16 = 0xff;
    let path = |number: u16| variable(&format!("Boot{number:04X}"), GLOBAL);
    // The description follows the attributes and the length of the device path.
    let is_podium_entry = |option: Vec<u8>| {
        option.get(6..).is_some_and(|description| description.starts_with(&utf16(NAME)))
    };
    let earlier = (0..=SEARCHED_MAX).find(|number| read(&path(*number)).is_ok_and(is_podium_entry));
    let number = earlier.or_else(|| (0..=u16::MAX).find(|number| !path(*number).exists()));
    let number = number.ok_or(io::ErrorKind::StorageFull)?;
    write(&path(number), &load_option(partition))?;
    Ok(number.to_le_bytes())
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
    Some(from_utf16(&value).to_ascii_lowercase())
}

fn variable(name: &str, owner: &str) -> PathBuf {
    Path::new(VARIABLES).join(format!("{name}-{owner}"))
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect()
}

fn from_utf16(value: &[u8]) -> String {
    let units: Vec<u16> =
        value.as_chunks().0.iter().map(|unit| u16::from_le_bytes(*unit)).collect();
    String::from_utf16_lossy(&units).trim_end_matches('\0').to_owned()
}

fn read_optional(variable: &Path) -> io::Result<Option<Vec<u8>>> {
    match read(variable) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        value => value.map(Some),
    }
}

fn read(variable: &Path) -> io::Result<Vec<u8>> {
    Ok(fs::read(variable)?.get(size_of_val(&ATTRIBUTES)..).unwrap_or_default().to_vec())
}

/// Sets a variable, unless it has this value: the flash that holds it wears out.
fn write(variable: &Path, value: &[u8]) -> io::Result<()> {
    if read(variable).is_ok_and(|old| old == value) {
        return Ok(());
    }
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
