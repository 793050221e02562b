//! Detection of whole-device file systems by label: the installer medium and cloud-init's NoCloud disk.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use podium_init::hardware;
use podium_std_ext::format_chain;

use crate::console::warn;
use crate::hardware_wait;
use crate::modules::{ModuleList, ModuleLoader};

/// Label of the ISO that `podium image iso` creates.
pub(crate) const INSTALLER: &str = "PODIUM";
/// Label of a cloud-init NoCloud disk.
pub(crate) const NO_CLOUD: &str = "CIDATA";
/// Label of an OpenStack config drive.
pub(crate) const CONFIG_DRIVE: &str = "config-2";

/// Label of the second partition of a Ventoy drive.
const VENTOY: &str = "VTOYEFI";
pub(crate) const HIDDEN_BY_VENTOY: &str = "Ventoy hides the installer's files and its config from Podium; write the ISO to a USB drive of its own, with dd or a similar program";

/// The location of a file system's magic and label.
struct Format {
    file_system: &'static str,
    magic_at: usize,
    magic: &'static [u8],
    label: Range<usize>,
}

/// From ECMA-119, 8.4, and Microsoft's "FAT Specification", 3.2 and 3.3.
const FORMATS: [Format; 3] = [
    Format { file_system: "iso9660", magic_at: 0x8001, magic: b"CD001", label: 0x8028..0x8048 },
    Format { file_system: "vfat", magic_at: 0x36, magic: b"FAT1", label: 0x2b..0x36 },
    Format { file_system: "vfat", magic_at: 0x52, magic: b"FAT32", label: 0x47..0x52 },
];
const HEAD_BYTES: usize = 0x8800;

/// A mountable medium.
pub(crate) struct Medium {
    pub(crate) device: PathBuf,
    pub(crate) file_system: &'static str,
}

/// Finds the first medium with this label and loads the modules needed to mount it.
pub(crate) fn find(label: &str, modules: &mut ModuleLoader) -> Option<Medium> {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    let medium = hardware::drives().into_iter().find_map(|drive| {
        let file_system = format_of(&read_head(&drive.path)?, label)?;
        Some(Medium { device: drive.path.into(), file_system })
    })?;
    for list in [ModuleList::Esp, ModuleList::Medium] {
        modules.load_list(list).iter().for_each(|failed| warn(&format_chain(failed)));
    }
    Some(medium)
}

/// Returns true if a drive's first bytes identify it as an installer or NoCloud medium rather than a disk.
pub(super) fn is_medium(head: &[u8]) -> bool {
    [INSTALLER, NO_CLOUD, CONFIG_DRIVE].into_iter().any(|label| format_of(head, label).is_some())
}

pub(crate) fn is_medium_at(path: &str) -> bool {
    read_head(path).is_some_and(|head| is_medium(&head))
}

pub(crate) fn has_installer() -> bool {
    has_label_at(hardware::drives().into_iter().map(|drive| drive.path.into()), INSTALLER)
}

/// Ventoy boots an ISO that is a file on its drive. Only its hooks for other distributions make that a block device.
pub(crate) fn has_ventoy() -> bool {
    let drives = hardware::drives().into_iter();
    has_label_at(drives.map(|drive| super::scan::partition_device(&drive.path, 2)), VENTOY)
}

fn has_label_at(mut devices: impl Iterator<Item = PathBuf>, label: &str) -> bool {
    let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
    devices.any(|device| read_head(device).is_some_and(|head| format_of(&head, label).is_some()))
}

fn read_head(path: impl AsRef<Path>) -> Option<Vec<u8>> {
    // Without O_NONBLOCK, the kernel closes an open CD tray and waits for it.
    let nonblocking = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(nonblocking).open(path).ok()?;
    let mut head = vec![0; HEAD_BYTES];
    file.read_exact_at(&mut head, 0).ok().map(|()| head)
}

/// Returns the type of the file system that starts with `head`, if it has this label.
fn format_of(head: &[u8], label: &str) -> Option<&'static str> {
    FORMATS.into_iter().find_map(|format| {
        let has_label =
            head.get(format.label)?.trim_ascii_end().eq_ignore_ascii_case(label.as_bytes());
        let has_magic = head.get(format.magic_at..)?.starts_with(format.magic);
        (has_magic && has_label).then_some(format.file_system)
    })
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn medium_is_detected_by_exact_label() {
        for (mebibytes, kind) in [(2, fatfs::FatType::Fat12), (40, fatfs::FatType::Fat32)] {
            let mut disk = Cursor::new(vec![0; mebibytes << 20]);
            let options = fatfs::FormatVolumeOptions::new().fat_type(kind).bytes_per_cluster(512);
            fatfs::format_volume(&mut disk, options.volume_label(*b"cidata     ")).expect("made");
            assert_eq!(format_of(disk.get_ref(), NO_CLOUD), Some("vfat"));
            assert_eq!(format_of(disk.get_ref(), "CID"), None);
        }
        assert!(!is_medium(&[0; HEAD_BYTES]) && !is_medium(&[]));
    }
}
