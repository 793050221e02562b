//! The versions on a machine's EFI system partition: their names, what they say, and who writes them.
//!
//! A slot is an image in `EFI/Linux`. Its name says how often the boot manager may still try it (UAPI Boot Loader Specification, "Boot
//! counting"); a blessed one has no such counter:
//!
//! ```text
//!  staged ──► +0-0 ──ordered──► +3-0 ──firmware──► +2-1 ──serves──► no counter: blessed
//!              ▲                                    │
//!              └──── put aside, or failed: +0-3 ◄───┘ no tries left
//! ```
//!
//! Two builds of one version need two file names. The one staged later is `podium2-VERSION.efi`: systemd-boot breaks a tie between equal
//! versions by file name, so that build counts as newer. Staging first gives the running image its plain name back. A slot is therefore
//! identified by the build ID in its manifest, and version 0.1.0, which knows only plain names, never shares a partition with `podium2-`.
//!
//! Here are the decisions, over what slots there are: pure. [`Partition`] carries them out. It is written by the node while that
//! stages an image, and by PID 1 at all other times. No file system of the kernel or of a crate is used for that: whatever the order
//! in which a disk takes writes, and wherever the power goes, one of the versions must boot.
//!
//! | module | job |
//! |---|---|
//! | `volume` | reads FAT32: geometry, chains of clusters, the tree |
//! | `directory` | the entries that a name takes in its folder |
//! | `plan` | from a wish to the sectors to write, in their order |
//! | `device` | [`Partition`] |

use crate::os_image::{OsImageId, OsVersion};

mod device;
mod directory;
mod fat32;
mod plan;

#[cfg(test)]
mod tests;

pub use device::{Partition, SlotsError};
pub use fat32::{FatError, fuzz};
pub use plan::NoSpace;

/// Where the boot manager looks for images.
const FOLDER: &str = "EFI/Linux";
/// The boot manager itself.
const LOADER: &str = "EFI/BOOT/BOOTX64.EFI";
/// How often a version is tried that the boot manager chooses by itself.
const TRIES: u16 = 3;
/// Stands in a name for the tries of an image that the boot manager has passed by. None is tried so often.
const PASSED_BY: u16 = 9;

/// An image on the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    /// What it is.
    pub image: OsImageId,
    /// Whether it was staged beside another build of its version.
    pub rebuild: bool,
    /// None: blessed.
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

/// The counter in a slot's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootCounter {
    /// How often it may still be tried.
    pub left: u16,
    /// How often it was.
    pub done: u16,
}

impl BootCounter {
    /// An image that is to be tried.
    pub const NEW: Self = Self { left: TRIES, done: 0 };
    /// An image that is not to be tried.
    pub const REST: Self = Self { left: 0, done: 0 };
    /// An image that is older than another: the boot manager is told to start it, once.
    const ONCE: Self = Self { left: 1, done: 0 };
}

/// A slot's new name. Its other names, if a power cut has left it some, go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rename {
    /// Which slot.
    pub image: OsImageId,
    /// What its name says from now on.
    pub tries: Option<BootCounter>,
}

/// What is to be done after a boot, and what it shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PostBootPlan {
    /// In this order.
    pub renames: Vec<Rename>,
    /// The version that was to run, and how often it was tried; 0: the boot manager has passed it by, so its file is damaged.
    pub failed: Option<(OsImageId, u16)>,
}

/// How another version is booted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootPreference {
    /// In this order, and after `once`: of a cut in between nothing remains.
    pub renames: Vec<Rename>,
    /// The file's name for the boot manager's variable, if it would not choose this slot by itself.
    pub once: Option<String>,
}

/// There is no image that could be booted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no image of {0} in the other slot")]
pub struct NoSlot(pub OsVersion);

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

/// The slot that an image was booted from. An image with an unreadable manifest still boots, so such a slot matches by version alone.
pub fn booted_from(slots: &[Slot], running: OsImageId) -> Option<OsImageId> {
    let candidates = [running, OsImageId { build: None, ..running }];
    candidates.into_iter().find(|image| slots.iter().any(|slot| slot.image == *image))
}

/// The image that the boot manager starts by default: the newest that has tries left or is blessed, or else the newest.
pub fn chosen(slots: &[Slot]) -> Option<OsImageId> {
    let best = slots.iter().max_by_key(|slot| (!rests(slot), slot.stem()));
    best.map(|slot| slot.image)
}

/// Whether the boot manager ranks a slot above the running image.
fn is_newer(slot: &Slot, slots: &[Slot], running: OsImageId) -> bool {
    slots.iter().any(|own| own.image == running && slot.stem() > own.stem())
}

fn rests(slot: &Slot) -> bool {
    slot.tries.is_some_and(|tries| tries.left == 0)
}

/// After a boot: a slot with tries left that does not run is put to rest.
pub fn settle(slots: &[Slot], running: OsImageId) -> PostBootPlan {
    let mut settled = PostBootPlan::default();
    let was_blessed = slots.iter().any(|slot| slot.image == running && slot.tries.is_none());
    for slot in slots.iter().filter(|slot| slot.image != running) {
        let BootCounter { left, done } = match slot.tries {
            Some(tries) => tries,
            // Nobody told the boot manager to start the older one.
            None if was_blessed && is_newer(slot, slots, running) => BootCounter::NEW,
            None => continue,
        };
        let done = if left > 0 && done == 0 { PASSED_BY } else { done };
        if left > 0 {
            let tries = Some(BootCounter { left: 0, done });
            settled.renames.push(Rename { image: slot.image, tries });
        }
        if done > 0 {
            let times = if done == PASSED_BY { 0 } else { done };
            let failed = (slot.image, times);
            settled.failed = settled.failed.max(Some(failed));
        }
    }
    settled
}

/// The version that runs stays. Newer ones are put to rest first, then it loses its counter.
pub fn bless(slots: &[Slot], running: OsImageId) -> Vec<Rename> {
    let newer = slots.iter().filter(|slot| is_newer(slot, slots, running) && !rests(slot));
    let aside = newer.map(|slot| Rename { image: slot.image, tries: Some(BootCounter::REST) });
    let own = slots.iter().filter(|slot| slot.image == running && slot.tries.is_some());
    aside.chain(own.map(|slot| Rename { image: slot.image, tries: None })).collect()
}

/// Has another version booted next: three times, if the boot manager would choose it by itself, and once if it is older.
///
/// # Errors
/// There is no such version beside the one that runs.
pub fn prefer(
    slots: &[Slot],
    running: OsImageId,
    wanted: OsVersion,
) -> Result<BootPreference, NoSlot> {
    let mut then = slots.to_vec();
    let slot = then.iter_mut().rfind(|slot| slot.image.version == wanted && slot.image != running);
    let slot = slot.ok_or(NoSlot(wanted))?;
    slot.tries = Some(BootCounter::NEW);
    let (image, stem) = (slot.image, slot.stem());
    let by_itself = chosen(&then) == Some(image);
    let tries = Some(if by_itself { BootCounter::NEW } else { BootCounter::ONCE });
    Ok(BootPreference {
        renames: vec![Rename { image, tries }],
        once: (!by_itself).then(|| stem.file_name(tries)),
    })
}
