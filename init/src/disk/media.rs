//! Detection of whole-device file systems by label: the installer medium and cloud-init's NoCloud disk.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use podium_init::hardware;

use crate::console::{chain, warn};
use crate::hardware_wait;
use crate::modules::{ModuleList, ModuleLoader};

/// Label of the ISO that `podium image iso` creates.
pub(crate) const INSTALLER: &str = "PODIUM";
/// Label of a cloud-init NoCloud disk.
pub(crate) const NO_CLOUD: &str = "CIDATA";

/// File system type, magic offset, magic, label offset and label length (ECMA-119, 8.4; Microsoft's "FAT Specification", 3.2, 3.3).
const FORMATS: [(&str, usize, &[u8], usize, usize); 3] = [
    ("iso9660", 0x8001, b"CD001", 0x8028, 32),
    ("vfat", 0x36, b"FAT1", 0x2b, 11),
    ("vfat", 0x52, b"FAT32", 0x47, 11),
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
        let file_system = format_of(&head(&drive.path)?, label)?;
        Some(Medium { device: drive.path.into(), file_system })
    })?;
    for list in [ModuleList::Esp, ModuleList::Medium] {
        modules.load_list(list).iter().for_each(|failed| warn(&chain(failed)));
    }
    Some(medium)
}

/// Returns true if a drive's first bytes identify it as an installer or NoCloud medium rather than a disk.
pub(super) fn is_medium(head: &[u8]) -> bool {
    [INSTALLER, NO_CLOUD].into_iter().any(|label| format_of(head, label).is_some())
}

fn head(path: &str) -> Option<Vec<u8>> {
    // Without O_NONBLOCK, the kernel closes an open CD tray and waits for it.
    let at_once = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
    let file = File::options().read(true).custom_flags(at_once).open(path).ok()?;
    let mut head = vec![0; HEAD_BYTES];
    file.read_exact_at(&mut head, 0).ok().map(|()| head)
}

fn format_of(head: &[u8], label: &str) -> Option<&'static str> {
    FORMATS.into_iter().find_map(|(name, mark_at, mark, label_at, length)| {
        let found = head.get(label_at..label_at.saturating_add(length))?.trim_ascii_end();
        let is_it = head.get(mark_at..)?.starts_with(mark);
        (is_it && found.eq_ignore_ascii_case(label.as_bytes())).then_some(name)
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
