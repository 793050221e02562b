//! Model of image selection and boot counting in systemd-boot 252 on EDK2's FAT driver.
//!
//! The boot manager is unaware that a file may have two names. If the target name of a rename exists, the boot is not
//! counted.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::super::directory::{self, END, FREE};
use super::super::fat32::Volume;
use super::disk::{Disk, Sectors};
use super::{Manifest, OsImageId, image};

const SECTOR_ENTRIES: usize = 16;

/// Result of a simulated boot.
pub(super) struct Boot {
    pub(super) image: OsImageId,
    /// Sectors that the firmware writes for boot counting, in no guaranteed order.
    pub(super) counted: Sectors,
}

/// An image that the boot manager knows of.
struct BootEntry {
    name: String,
    image: OsImageId,
    /// Remaining and used boot attempts.
    tries: Option<(u16, u16)>,
}

/// The files in `EFI/Linux`.
pub(super) fn names(disk: &Disk) -> BTreeMap<String, Vec<u8>> {
    disk.files("EFI/Linux")
}

/// Boots the one-shot image, or else the newest with attempts left. Returns `None` if nothing is bootable.
pub(super) fn boot(disk: &Disk, once: Option<&str>) -> Option<Boot> {
    let mut found: Vec<BootEntry> = names(disk).iter().filter_map(|it| read(it.0, it.1)).collect();
    found.sort_by_key(|it| {
        let rests = it.tries.is_some_and(|(left, _)| left == 0);
        (rests, Reverse(it.image.version), Reverse(it.name.clone()))
    });
    let named = found.iter().find(|it| Some(it.name.as_str()) == once);
    let chosen = named.or(found.first())?;
    let counted = chosen.tries.map(|(left, done)| {
        let (name, _) = chosen.name.rsplit_once('+').expect("it has a counter");
        let next = format!("{name}+{}-{}.efi", left.saturating_sub(1), done + 1);
        rename(disk, &chosen.name, &next)
    });
    Some(Boot { image: chosen.image, counted: counted.unwrap_or_default() })
}

/// Identifies an image by the os-release at its end. Unreadable images are skipped.
fn read(name: &str, contents: &[u8]) -> Option<BootEntry> {
    let text = String::from_utf8_lossy(contents);
    let (_, version) = text.rsplit_once("IMAGE_VERSION=")?;
    let build = Manifest::read(contents).ok().and_then(|manifest| manifest.build);
    let id = OsImageId { version: version.parse().ok()?, build };
    assert!(contents == image(id), "{name} has the end of an image, and not the rest");
    let counter = name.strip_suffix(".efi")?.rsplit_once('+').map(|(_, counter)| {
        let (left, done) = counter.split_once('-').expect("two numbers");
        (left.parse().expect("a number"), done.parse().expect("a number"))
    });
    Some(BootEntry { name: name.to_owned(), image: id, tries: counter })
}

/// Removes the old directory entry and appends the new one after all others.
fn rename(disk: &Disk, from: &str, to: &str) -> Sectors {
    let volume = Volume::read(disk).expect("a volume");
    let folder = volume.folder("EFI/Linux").expect("the folder");
    let names = directory::names(&folder.entries);
    if names.iter().any(|name| name.text == to) {
        return Vec::new();
    }
    let old = names.iter().find(|name| name.text == from).expect("the old name");
    let mut entries = folder.entries.clone();
    entries[old.entries.clone()].iter_mut().for_each(|entry| entry[0] = FREE);
    let end = entries.iter().position(|entry| entry[0] == END).unwrap_or(entries.len());
    let alias = directory::free_alias(&names).expect("an alias");
    let new = directory::compose(to, &alias, old.first_cluster, old.bytes);
    assert!(end + new.len() <= entries.len(), "the firmware has to enlarge the folder");
    entries[end..end + new.len()].copy_from_slice(&new);
    let sectors = folder.clusters.iter().flat_map(|cluster| {
        let first = volume.sector_of(*cluster);
        first..first + volume.sectors_per_cluster
    });
    let (old, new) = (folder.entries.chunks(SECTOR_ENTRIES), entries.chunks(SECTOR_ENTRIES));
    let changed = sectors.zip(old.zip(new)).filter(|(_, (old, new))| old != new);
    changed.map(|(sector, (_, new))| (sector, new.concat())).collect()
}
