//! Inventory of the machine's A/B boot slots, by image digest.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_init::os_image::{Manifest, OsImageId};
use podium_init::protocol::SlotsStatus;
use podium_init::slots::{Partition, Slot, booted_from};
use podium_types::OsSlot;

use super::inspect::{ImageInfo, examine};
use super::previous_image::PreviousImage;

/// The contents of the boot slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotInventory {
    /// The boot slot of the running image.
    pub running: OsSlot,
    /// The reason why the running slot is not a valid rollback target, if any.
    pub rollback_obstacle: Option<String>,
    /// The inactive boot slot, if it holds an image.
    pub inactive: Option<OsSlot>,
    /// The reason why booting the inactive slot failed, if it did.
    pub failed: Option<String>,
    /// The images in the slots, by digest.
    pub(crate) images: BTreeMap<String, OsImageId>,
    pub(crate) running_manifest: Option<Arc<Manifest>>,
    pub(crate) inactive_manifest: Option<Arc<Manifest>>,
    /// What the machine would lose by booting the inactive slot. [`scan`] leaves it empty.
    pub(crate) warnings: Vec<String>,
    /// [`scan`] leaves it empty.
    pub(crate) previous_image: Option<PreviousImage>,
    /// Size of the largest image that can be staged.
    pub(crate) free_bytes: u64,
    /// The store format version (feature level) that the images in all slots support. `None` until a slot has been
    /// inspected.
    pub store_level: Option<u32>,
}

/// Cached inspection results by image and size. Writing a slot must invalidate its entry.
pub(crate) type DigestCache = BTreeMap<(OsImageId, u32), ImageInfo>;

/// Inspects the boot slots for their images' digests, the free space, and the lowest store level that the images
/// support. `rollback_obstacle` is set to the reason why the running slot is not a valid rollback target, if any.
/// Blocks while it reads uncached images.
pub(crate) fn scan(
    status: &SlotsStatus,
    running: OsImageId,
    cache: &mut DigestCache,
) -> SlotInventory {
    let version = running.version.to_string();
    let unfit = Some(format!("{version} is not in a slot"));
    let running_slot = OsSlot { version, blessed: status.blessed, ..OsSlot::default() };
    let mut inventory = SlotInventory {
        running: running_slot,
        rollback_obstacle: unfit,
        ..SlotInventory::default()
    };
    let Some(path) = &status.partition else { return inventory };
    let partition = match Partition::open(path) {
        Ok(partition) => partition,
        Err(error) => {
            inventory.rollback_obstacle = Some(format!("{:#}", anyhow::Error::from(error)));
            return inventory;
        }
    };
    inventory.free_bytes = partition.free_bytes();
    let running = booted_from(partition.slots(), running).unwrap_or(running);
    for slot in partition.slots() {
        let ImageInfo { digest, damage, manifest } =
            cache.entry((slot.image, slot.bytes)).or_insert_with(|| read(&partition, slot)).clone();
        let store_level = manifest.as_ref().map_or(0, |manifest| manifest.store);
        inventory.store_level = inventory.store_level.into_iter().chain([store_level]).min();
        inventory.images.insert(digest.clone(), slot.image);
        if slot.image == running {
            let on_trial = (!status.blessed).then(|| format!("{running} is not blessed yet"));
            inventory.rollback_obstacle =
                damage.map(|damage| format!("{running}: {damage}")).or(on_trial);
            inventory.running.digest = digest;
            inventory.running_manifest = manifest;
        } else {
            // A power loss can leave two inactive slots. The later one is newer.
            let version = slot.image.version.to_string();
            inventory.inactive = Some(OsSlot { version, digest, blessed: slot.tries.is_none() });
            inventory.inactive_manifest = manifest;
            let reported =
                status.other.as_ref().filter(|other| other.version == slot.image.version);
            inventory.failed = reported.and_then(|other| other.failed.clone());
        }
    }
    // A read error may pass, and must not keep a machine from its rollback.
    cache.retain(|_, info| !info.digest.is_empty());
    inventory
}

fn read(partition: &Partition, slot: &Slot) -> ImageInfo {
    let examined = partition.read(slot.image).map_err(anyhow::Error::from);
    let examined = examined.and_then(|file| Ok(examine(file)?));
    examined.unwrap_or_else(|error| ImageInfo {
        digest: String::new(),
        manifest: None,
        damage: Some(format!("cannot read the image: {error:#}")),
    })
}
