//! Volumes in the trash. Their space counts as free, and the oldest one on a node is erased when another volume fails
//! for lack of it. Placement prefers nodes on which that is not needed, and [`EVICTION`] turns it off. The volume
//! of a temporary clone goes first, and gives way in any case.
//!
//! The API server labels a volume when its claim is deleted, and deletes the volume when the claim leaves the trash.

use podium_types::kinds::podium::allotment::Allotment;
use podium_types::trash::{CLONE_OF, EVICTION, VOLUME_DELETED_AT, VOLUME_LABEL};
use podium_types::{Machine, Now, ObjectKey, Propagation, Severity, Step, namespace};
use serde_json::json;

use super::backing::VolumeFile;
use super::{BackingVolume, capacity, deleter, handle_of, replicated, volumes_of};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::volumes::storage::{Class, IndexKey, Volume};

/// Erases volumes in the trash to make room. Keyed by Machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrashReclaimer;

/// A volume in the trash, and the space that it takes on one node.
struct TrashedVolume<'a> {
    object: &'a Object,
    volume: BackingVolume<'a>,
    bytes: u64,
    /// Whether it is a temporary clone whose source still exists.
    is_temporary: bool,
}

impl Controller for TrashReclaimer {
    fn name(&self) -> &'static str {
        "trash-reclaimer"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let files = change
            .after
            .iter()
            .filter_map(BackingVolume::from_object)
            .flat_map(BackingVolume::files);
        let mut nodes = find_changed_nodes(cache, change);
        nodes.extend(files.filter(|file| file.has_error).map(|file| file.node));
        if capacity::capacity_changed(change) {
            nodes.push(&change.key.name);
        }
        nodes.into_iter().map(|node| ObjectKey::new(Machine::RESOURCE, "", node)).collect()
    }

    /// If a volume on the node is waiting for space, deletes the oldest volume in the trash on that disk, unless one is
    /// already being deleted.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let node = key.name.as_str();
        let mut plan = Plan::nothing();
        if list_on_node(cache, node, "").next().is_none() {
            return plan;
        }
        let allotments =
            cache.all::<Allotment>().map(|(_, allotment)| BackingVolume::Single(allotment));
        let volumes = allotments
            .chain(replicated::volumes_on_node(cache, node).map(BackingVolume::Replicated));
        let mut waiting = volumes
            .flat_map(|volume| list_waiting_files(cache, volume).map(move |file| (volume, file)));
        let Some((waiter, file)) = waiting.find(|(_, file)| file.node == node) else { return plan };
        // One at a time: the node reports its free space before it reports the erasure.
        let oldest = list_evictable(cache, waiter, &file).min_by_key(|trashed| {
            let annotations = trashed.volume.metadata().annotations.as_ref();
            let deleted_at = annotations.and_then(|annotations| annotations.get(VOLUME_DELETED_AT));
            (!trashed.object.terminating(), !trashed.is_temporary, deleted_at)
        });
        if let Some(TrashedVolume { object, volume, is_temporary, .. }) = oldest
            && !object.terminating()
        {
            let message = format!(
                "Erasing the data of the deleted claim {}, because {node} needs the space",
                volume.claim()
            );
            let severity = if is_temporary { Severity::Normal } else { Severity::Warning };
            plan.push_with_event(
                object.delete(Propagation::Background),
                object.build_event(self.name(), severity, "TrashEvicted", message),
            );
        }
        plan
    }
}

/// Returns the UID of the deleted claim for which the trash keeps this storage.
pub(super) fn find_claim_uid(storage: BackingVolume<'_>) -> Option<&str> {
    storage.metadata().labels.as_ref()?.get(VOLUME_LABEL).map(String::as_str)
}

/// Takes storage out of the trash if it has a new claim, or its reclaim policy no longer erases it.
pub(super) fn release(cache: &Cache, object: &Object, storage: BackingVolume<'_>) -> Option<Step> {
    let uid = find_claim_uid(storage)?;
    // A claim that is deleted during its restore must not take the data along.
    let is_unchanged = |volume: &Volume| {
        let claim_uid = volume.claim_ref.as_ref().and_then(|claim| claim.1.as_deref());
        let has_new_claim = claim_uid != Some(uid)
            && volume.claim(cache).is_some_and(|claim| !claim.identity.terminating);
        deleter::is_erased_on_release(volume) && !has_new_claim
    };
    let volume = volumes_of(cache, &object.key.name).find(|volume| !is_unchanged(volume))?;
    let mut patch = json!({"metadata": {"labels": {VOLUME_LABEL: null}, "annotations": {VOLUME_DELETED_AT: null, CLONE_OF: null}}});
    if let Some((claim, _)) = &volume.claim_ref {
        patch["spec"] = json!({"claim": format!("{}/{}", claim.namespace, claim.name)});
    }
    Some(object.patch(None, patch))
}

/// Returns the nodes on which a change may alter [`measure`].
pub(super) fn find_changed_nodes<'a>(cache: &'a Cache, change: &'a Change) -> Vec<&'a str> {
    if change.key.name == namespace::SYSTEM && change.versions().any(forbids_eviction) {
        return cache.all::<Machine>().map(|(key, _)| key.name.as_str()).collect();
    }
    let of_volumes = change
        .versions_of::<Volume>()
        .filter_map(|volume| Some(BackingVolume::named(cache, handle_of(volume)?)?.1));
    let storage = change.versions().filter_map(BackingVolume::from_object).chain(of_volumes);
    storage
        .filter(|storage| find_claim_uid(*storage).is_some())
        .flat_map(BackingVolume::files)
        .map(|file| file.node)
        .collect()
}

/// Returns the bytes that emptying the trash would free on a node's disk, or on all of its disks if `disk` is empty.
pub(super) fn measure(cache: &Cache, node: &str, disk: &str) -> u64 {
    add_bytes(list_on_node(cache, node, disk))
}

/// Returns the part of a class's published capacity on a node that is in the trash, other than temporary clones.
pub(crate) fn measure_trash(cache: &Cache, node: &str, class: &Class) -> podium_types::Quantity {
    if !capacity::uses_local_disks(class) {
        return super::quantity(0);
    }
    let trashed = list_on_node(cache, node, capacity::disk_of(class));
    super::quantity(add_bytes(trashed.filter(|trashed| !trashed.is_temporary)))
}

fn add_bytes<'a>(volumes: impl Iterator<Item = TrashedVolume<'a>>) -> u64 {
    volumes.map(|trashed| trashed.bytes).fold(0, u64::saturating_add)
}

fn forbids_eviction(object: &Object) -> bool {
    object.metadata.labels.get(EVICTION).is_some_and(|value| value == "off")
}

/// Returns the files of a volume that failed for lack of space, and that would fit if the trash on their disk were
/// emptied.
pub(super) fn list_waiting_files<'a>(
    cache: &'a Cache,
    volume: BackingVolume<'a>,
) -> impl Iterator<Item = VolumeFile<'a>> {
    let is_wanted = find_claim_uid(volume).is_none() && !volume.is_to_be_erased();
    volume.files().into_iter().filter(move |file| is_wanted && file.has_error).filter(move |file| {
        let (mut size, _) = volume.bytes();
        if volume.needs_source()
            && let Some((_, source)) = BackingVolume::named(cache, volume.source())
        {
            let (_, source_size) = source.bytes();
            size = size.max(source_size);
        }
        let needed = size.saturating_sub(file.bytes);
        let free = cache
            .named::<Machine>("", file.node)
            .and_then(|machine| capacity::free_bytes(machine, file.disk).max());
        free.is_some_and(|free| {
            free < needed
                && needed <= free.saturating_add(add_bytes(list_evictable(cache, volume, file)))
        })
    })
}

/// Lists the volumes in the trash that may be erased for one file of a volume.
fn list_evictable<'a>(
    cache: &'a Cache,
    volume: BackingVolume<'a>,
    file: &VolumeFile<'a>,
) -> impl Iterator<Item = TrashedVolume<'a>> + use<'a> {
    // A rebuilt replica erases no real deletion, nor does a volume that an import fills.
    let is_awaited =
        cache.by_uid(volume.requester_uid()).is_some_and(|claim| !forbids_eviction(claim));
    let may_erase_any = is_awaited || file.bytes > 0;
    list_on_node(cache, file.node, file.disk)
        .filter(move |trashed| may_erase_any || trashed.is_temporary)
}

/// Lists the volumes in the trash that may be erased on a node, with their space. One that names no disk may be on any.
fn list_on_node<'a>(
    cache: &'a Cache,
    node: &'a str,
    disk: &'a str,
) -> impl Iterator<Item = TrashedVolume<'a>> {
    let allotments = cache
        .by_storage_key::<Allotment>(&IndexKey::TrashOn(node.to_owned()))
        .map(BackingVolume::Single);
    let volumes =
        allotments.chain(replicated::volumes_on_node(cache, node).map(BackingVolume::Replicated));
    volumes.filter(|volume| find_claim_uid(*volume).is_some()).filter_map(move |volume| {
        let source_uid = volume.metadata().annotations.as_ref().and_then(|it| it.get(CLONE_OF));
        let source = source_uid.and_then(|uid| cache.by_uid(uid));
        let is_temporary = source.is_some_and(|source| !source.terminating());
        let system = cache.object(&ObjectKey::of_namespace(namespace::SYSTEM));
        if !is_temporary && system.is_some_and(forbids_eviction) {
            return None;
        }
        let name = volume.metadata().name.as_deref()?;
        let file = volume.files().into_iter().find(|file| file.node == node && file.bytes > 0)?;
        let is_on_disk = disk.is_empty() || file.disk.is_empty() || file.disk == disk;
        // Storage that a PV still references is not erased.
        if !is_on_disk || volumes_of(cache, name).next().is_some() {
            return None;
        }
        let (object, _) = BackingVolume::named(cache, name)?;
        Some(TrashedVolume { object, volume, bytes: file.bytes, is_temporary })
    })
}
