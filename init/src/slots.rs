//! A/B boot slots: naming, boot counting and selection of the OS images on the EFI system partition.
//!
//! A slot is an image in `EFI/Linux`. Its file name encodes the remaining boot attempts (UAPI Boot Loader
//! Specification, "Boot counting"). A slot that is marked good ("blessed") has no counter:
//!
//! ```text
//!  staged ──► +0-0 ──selected──► +3-0 ──firmware──► +2-1 ──healthy──► no counter: blessed
//!              ▲                                     │
//!              └─── deactivated, or failed: +0-3 ◄───┘ no attempts left
//! ```
//!
//! Two builds of one version need two file names. The one staged later is `podium2-VERSION.efi`: systemd-boot breaks a
//! tie between equal versions by file name, so that build counts as newer. Staging first gives the running image its
//! plain name back. A slot is therefore identified by the build ID in its manifest, and version 0.1.0, which knows only
//! plain names, never shares a partition with `podium2-`.
//!
//! This module makes the decisions, as pure functions of the slot list, and [`Partition`] applies them. The node writes
//! to the partition while staging an image, and PID 1 at all other times. Neither the kernel's FAT driver nor a library
//! is used, because one version must remain bootable under any write reordering and power loss.
//!
//! - `fat32` reads the geometry, cluster chains and directory tree.
//! - `directory` encodes and decodes directory entries.
//! - `plan` turns an operation into ordered sector writes.
//! - `device` implements [`Partition`].
//! - [`grub`] adapts boot counting to BIOS.

use crate::Architecture;
use crate::os_image::{OsImageId, OsVersion};

mod device;
mod directory;
mod fat32;
pub mod grub;
mod plan;
mod sector_size;

#[cfg(test)]
mod tests;

pub use device::{Partition, SlotsError};
pub use fat32::{FatError, fuzz};
pub use plan::NoSpace;
pub use sector_size::{SectorSize, UnsupportedSectorSize};

/// Directory that the boot manager scans for images.
const FOLDER: &str = "EFI/Linux";
/// Boot attempts for a version that the boot manager selects by default.
const TRIES: u16 = 3;
/// Sentinel attempt count for an image that the boot manager skipped. No real count gets this high.
const SKIPPED: u16 = 9;

/// An image on the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub image: OsImageId,
    /// Whether the image was staged beside another build of its version.
    pub rebuild: bool,
    /// `None` if the slot is marked good.
    pub tries: Option<BootCounter>,
    /// The file's size.
    pub bytes: u32,
}

impl Slot {
    fn stem(&self) -> Stem {
        Stem { version: self.image.version, rebuild: self.rebuild }
    }
}

/// A slot's file name without its boot counter. Ordered as systemd-boot orders its entries: the greatest boots first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stem {
    version: OsVersion,
    rebuild: bool,
}

impl Stem {
    fn file_name(self, tries: Option<BootCounter>) -> String {
        let prefix = if self.rebuild { "podium2" } else { "podium" };
        match tries {
            Some(BootCounter { left, done }) => {
                format!("{prefix}-{}+{left}-{done}.efi", self.version)
            }
            None => format!("{prefix}-{}.efi", self.version),
        }
    }
}

/// The boot counter in a slot's file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootCounter {
    /// Remaining boot attempts.
    pub left: u16,
    /// Boot attempts used.
    pub done: u16,
}

impl BootCounter {
    /// Counter of an image that is due to boot.
    pub const NEW: Self = Self { left: TRIES, done: 0 };
    /// Counter of an inactive image.
    pub const INACTIVE: Self = Self { left: 0, done: 0 };
    /// Counter of an older image, which is booted through a one-shot request.
    const ONCE: Self = Self { left: 1, done: 0 };
}

/// A change to a slot's boot counter. Also removes duplicate names left by a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rename {
    pub image: OsImageId,
    /// The new counter.
    pub tries: Option<BootCounter>,
}

/// Slot cleanup to perform after a boot, and any failed version found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PostBootPlan {
    /// Apply in order.
    pub renames: Vec<Rename>,
    /// The version that failed to boot and its number of attempts. 0 means that the boot manager skipped it because its
    /// file is damaged.
    pub failed: Option<(OsImageId, u16)>,
}

/// The steps that make another version boot next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootPreference {
    /// Apply in order and after `once`, so that a power loss in between has no effect.
    pub renames: Vec<Rename>,
    /// File name for the boot manager's one-shot variable, if it would not select this slot by default.
    pub once: Option<String>,
}

/// The other slot does not hold the requested version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no image of {0} in the other slot")]
pub struct NoSlot(pub OsVersion);

/// Path of the boot manager: the fallback path, which firmware uses for a disk that has no boot entry (UEFI 2.10,
/// 3.5.1.1).
pub fn loader_path(architecture: Architecture) -> String {
    format!("EFI/BOOT/BOOT{}.EFI", architecture.efi_suffix())
}

/// The file name of the first image on a new partition.
pub fn file_name(version: OsVersion, tries: Option<BootCounter>) -> String {
    Stem { version, rebuild: false }.file_name(tries)
}

/// Parses a slot's file name.
fn read_name(name: &str) -> Option<(Stem, Option<BootCounter>)> {
    let name = name.to_ascii_lowercase();
    let (rebuild, name) = match name.strip_suffix(".efi")?.split_once('-')? {
        ("podium", name) => (false, name),
        ("podium2", name) => (true, name),
        _ => return None,
    };
    let Some((version, counter)) = name.split_once('+') else {
        return Some((Stem { version: name.parse().ok()?, rebuild }, None));
    };
    let (left, done) = counter.split_once('-').unwrap_or((counter, "0"));
    let tries = BootCounter { left: left.parse().ok()?, done: done.parse().ok()? };
    Some((Stem { version: version.parse().ok()?, rebuild }, Some(tries)))
}

/// The slot that an image was booted from. An image with an unreadable manifest still boots, so such a slot matches by
/// version alone.
pub fn booted_from(slots: &[Slot], running: OsImageId) -> Option<OsImageId> {
    let candidates = [running, OsImageId { build: None, ..running }];
    candidates.into_iter().find(|image| slots.iter().any(|slot| slot.image == *image))
}

/// The image that the boot manager starts by default: the newest that has tries left or is blessed, or else the newest.
pub fn chosen(slots: &[Slot]) -> Option<OsImageId> {
    let best = slots.iter().max_by_key(|slot| (!is_inactive(slot), slot.stem()));
    best.map(|slot| slot.image)
}

/// Whether the boot manager ranks a slot above the running image.
fn is_newer(slot: &Slot, slots: &[Slot], running: OsImageId) -> bool {
    slots
        .iter()
        .any(|running_slot| running_slot.image == running && slot.stem() > running_slot.stem())
}

fn is_inactive(slot: &Slot) -> bool {
    slot.tries.is_some_and(|tries| tries.left == 0)
}

/// Plans the cleanup after a boot: deactivates every other slot that has boot attempts left, and identifies the newest
/// image that failed to boot.
pub fn plan_post_boot(slots: &[Slot], running: OsImageId) -> PostBootPlan {
    let mut plan = PostBootPlan::default();
    let was_blessed = slots.iter().any(|slot| slot.image == running && slot.tries.is_none());
    for slot in slots.iter().filter(|slot| slot.image != running) {
        let BootCounter { left, done } = match slot.tries {
            Some(tries) => tries,
            // The boot manager started the older image without being asked to.
            None if was_blessed && is_newer(slot, slots, running) => BootCounter::NEW,
            None => continue,
        };
        // A slot that was due to boot but has no recorded attempt was skipped by the boot manager.
        let done = if left > 0 && done == 0 { SKIPPED } else { done };
        if left > 0 {
            let tries = Some(BootCounter { left: 0, done });
            plan.renames.push(Rename { image: slot.image, tries });
        }
        if done > 0 {
            let attempts = if done == SKIPPED { 0 } else { done };
            let failed = (slot.image, attempts);
            plan.failed = plan.failed.max(Some(failed));
        }
    }
    plan
}

/// Plans marking the running version as good: deactivates newer slots first, then removes its boot counter.
pub fn bless(slots: &[Slot], running: OsImageId) -> Vec<Rename> {
    let newer = slots.iter().filter(|slot| is_newer(slot, slots, running) && !is_inactive(slot));
    let deactivations =
        newer.map(|slot| Rename { image: slot.image, tries: Some(BootCounter::INACTIVE) });
    let running_slot = slots.iter().filter(|slot| slot.image == running && slot.tries.is_some());
    deactivations
        .chain(running_slot.map(|slot| Rename { image: slot.image, tries: None }))
        .collect()
}

/// Plans booting another version next: with three attempts if the boot manager would select it by default, or one if it
/// is older.
///
/// # Errors
/// Fails if no other slot holds that version.
pub fn prefer(
    slots: &[Slot],
    running: OsImageId,
    version: OsVersion,
) -> Result<BootPreference, NoSlot> {
    let mut planned = slots.to_vec();
    let slot =
        planned.iter_mut().rfind(|slot| slot.image.version == version && slot.image != running);
    let slot = slot.ok_or(NoSlot(version))?;
    slot.tries = Some(BootCounter::NEW);
    let image = slot.image;
    let stem = slot.stem();
    let is_default = chosen(&planned) == Some(image);
    let tries = Some(if is_default { BootCounter::NEW } else { BootCounter::ONCE });
    Ok(BootPreference {
        renames: vec![Rename { image, tries }],
        once: (!is_default).then(|| stem.file_name(tries)),
    })
}
