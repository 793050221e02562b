//! Controller that decides when the data of a built-in driver's volume is erased; no other code requests erasure. It
//! manages the objects that represent allocated storage: Allotments (local and NFS volumes, and snapshots) and
//! ReplicatedVolumes.
//!
//! ```text
//!   requested ──(referenced by a PV or snapshot)──► in use ──(deleted)──┐
//!       └──(requester gone or bound elsewhere)──► deleted ──────────────┴──(no reference or clone)──► erase ──► gone
//! ```
//!
//! Storage that was used and is no longer referenced is kept: its PV had the policy `Retain`. Nothing is erased while a
//! node may have it mounted.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::{Now, ObjectKey, Propagation, Step, restore_hold};
use serde_json::json;

use super::{
    BYTES_PROTECTION, BackingVolume, affected, data_source, deleter, handle_for, handle_of,
    nfs_provisioning_node, snapshotter, trash, unique_names, volumes_of,
};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::scheduler::filter;
use crate::volumes::storage::{Claim, IndexKey, Volume, listed};
use crate::volumes::volume_snapshot::Content;

#[derive(Debug, Clone, Copy, Default)]
pub struct VolumeLifecycle;

impl Controller for VolumeLifecycle {
    fn name(&self) -> &'static str {
        "allotment-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        // The names of all storage that the changed object is, references or has requested.
        let mut names: Vec<String> = Vec::new();
        for (name, storage) in affected(cache, change) {
            names.extend([name, storage.source()].map(str::to_owned));
        }
        names.extend(
            change
                .versions_of::<Volume>()
                .filter_map(|volume| handle_of(volume))
                .map(str::to_owned),
        );
        let snapshots =
            change.versions_of::<ReplicatedVolume>().flat_map(|volume| &volume.spec.snapshot);
        names.extend(snapshots.map(|snapshot| snapshot.name.clone()));
        for claim in change.versions_of::<Claim>() {
            names.extend([
                handle_for(claim),
                data_source::temporary_snapshot_name(claim),
                data_source::transferred_snapshot_name(claim),
            ]);
        }
        names.extend(
            change
                .versions()
                .filter_map(Content::from_object)
                .map(|content| snapshotter::allotment_name(&content)),
        );
        names.extend(detached(change).map(str::to_owned));
        let existing = names.iter().filter_map(|name| BackingVolume::named(cache, name));
        existing.map(|(object, _)| (*object.key).clone()).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let step = cache
            .object(key)
            .and_then(|object| next_step(cache, object, BackingVolume::from_object(object)?));
        Plan::from_steps(step.into_iter().collect())
    }
}

/// Returns the write that moves an Allotment or ReplicatedVolume to its next state, if one is due: in use once
/// referenced, deleted if its requester no longer waits for it, erased once deleted and unused, and finally removed.
fn next_step(cache: &Cache, object: &Object, storage: BackingVolume<'_>) -> Option<Step> {
    let name = &object.key.name;
    // The UID of the object that requested the storage. It is cleared once the storage is in use.
    let requester = storage.requester_uid();
    if let Some(step) = trash::release(cache, object, storage) {
        return Some(step);
    }
    if storage.is_to_be_erased() {
        if storage.is_erased(cache) {
            return if object.terminating() {
                remove_protection(object)
            } else {
                Some(object.delete(Propagation::Background))
            };
        }
    } else if !requester.is_empty() && is_referenced(cache, name, storage) {
        return Some(object.patch(None, json!({"spec": {"madeFor": null}})));
    } else if object.terminating() {
        if !is_referenced(cache, name, storage)
            && !has_pending_copy(cache, name, storage)
            && !is_attached(cache, name)
        {
            // The original cluster of a restore may still use the directory: only the object is deleted.
            if object.metadata.labels.contains_key(restore_hold::LABEL) {
                return remove_protection(object);
            }
            return Some(object.patch(None, json!({"spec": {"erase": true}})));
        }
    } else if !requester.is_empty() && !is_awaited(cache, name, requester) {
        return Some(object.delete(Propagation::Background));
    }
    reassign_nfs_work(cache, object, storage)
}

fn remove_protection(object: &Object) -> Option<Step> {
    object
        .metadata
        .has_finalizer(BYTES_PROTECTION)
        .then(|| remove_finalizer(object, BYTES_PROTECTION))
}

/// Moves an NFS Allotment that has pending work from a node that is not Ready to one that is.
fn reassign_nfs_work(cache: &Cache, object: &Object, storage: BackingVolume<'_>) -> Option<Step> {
    let BackingVolume::Single(Allotment { spec, status, .. }) = storage else { return None };
    let has_work = spec.erase || !status.was_created() || status.bytes < spec.bytes;
    let is_ready = cache.node(&spec.node_name).is_some_and(|node| filter::ready(node));
    if spec.is_on_node() || !has_work || is_ready {
        return None;
    }
    Some(object.patch(None, json!({"spec": {"nodeName": nfs_provisioning_node(cache)?}})))
}

/// Whether a PV or a VolumeSnapshotContent still needs the storage.
fn is_referenced(cache: &Cache, name: &str, storage: BackingVolume<'_>) -> bool {
    let is_snapshot =
        matches!(storage, BackingVolume::Single(allotment) if allotment.spec.snapshot);
    volumes_of(cache, name).any(|volume| !deleter::should_erase(cache, volume))
        || (is_snapshot
            && Content::all(cache).any(|content| snapshotter::needs_allotment(&content, name)))
}

/// Whether a node may have the volume mounted. A pod and its claim can be gone before the node has unstaged the volume,
/// but the volume stays in `volumesAttached` until it has left `volumesInUse` or the node is fenced.
fn is_attached(cache: &Cache, handle: &str) -> bool {
    unique_names(handle)
        .any(|name| cache.by_storage_key::<Node>(&IndexKey::ListsAttached(name)).next().is_some())
}

/// The handles of the volumes that a change removes from a Node's `volumesAttached`.
fn detached(change: &Change) -> impl Iterator<Item = &str> {
    let after = change.after::<Node>();
    let before = change.before::<Node>().into_iter().flat_map(|node| listed(node));
    let removed =
        before.filter(move |name| after.is_none_or(|node| listed(node).all(|kept| kept != *name)));
    removed.filter_map(|name| Some(name.split_once('^')?.1))
}

/// Whether the storage is the source of a pending clone or the target of a replicated volume's snapshot.
fn has_pending_copy(cache: &Cache, name: &str, storage: BackingVolume<'_>) -> bool {
    let link = IndexKey::CopyOf(name.to_owned());
    let singles = cache.by_storage_key::<Allotment>(&link).map(BackingVolume::Single);
    let mut copies = singles.chain(cache.by_storage_key(&link).map(BackingVolume::Replicated));
    let source = cache.named::<ReplicatedVolume>("", storage.source());
    copies.any(BackingVolume::needs_source)
        || source
            .and_then(|volume| volume.spec.snapshot.as_ref())
            .is_some_and(|snapshot| snapshot.name == name)
}

/// Whether the PVC or VolumeSnapshotContent with this UID may still use the storage.
fn is_awaited(cache: &Cache, name: &str, uid: &str) -> bool {
    cache.by_uid(uid).is_some_and(|object| {
        let bound_volume = Claim::from_view(&object.view).and_then(|claim| claim.volume.as_deref());
        // A replicated volume being restored waits for its source snapshot.
        let is_filled =
            BackingVolume::from_object(object).is_some_and(|storage| !storage.needs_source());
        !object.terminating() && !is_filled && bound_volume.is_none_or(|volume| volume == name)
    })
}
