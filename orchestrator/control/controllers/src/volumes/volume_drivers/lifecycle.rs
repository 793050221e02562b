//! Controller that decides when the data of a built-in driver's volume is erased; no other code requests erasure. It manages the objects
//! that represent allocated storage: Allotments (local and NFS volumes, and snapshots) and ReplicatedVolumes.
//!
//! ```text
//!   requested ──(referenced by a PV or snapshot)──► in use ──(deleted)──┐
//!       └──(requester gone or bound elsewhere)──► deleted ──────────────┴──(no reference or clone)──► erase ──► gone
//! ```
//!
//! Storage that was used and is no longer referenced is kept: its PV had the policy `Retain`. Nothing is erased while a node may have it
//! mounted.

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
        let own = affected(cache, change).into_iter().flat_map(|(name, it)| [name, it.source()]);
        let of_volumes = change.sides_of::<Volume>().filter_map(|it| handle_of(it));
        let ordered = change.sides_of::<ReplicatedVolume>().flat_map(|it| &it.spec.snapshot);
        let named = own.chain(of_volumes).chain(ordered.map(|it| it.name.as_str()));
        let mut names: Vec<String> = named.map(str::to_owned).collect();
        names.extend(
            change
                .sides_of::<Claim>()
                .flat_map(|it| [handle_for(it), data_source::temporary_snapshot_name(it)]),
        );
        names.extend(
            change.sides().filter_map(Content::of).map(|it| snapshotter::allotment_of(&it)),
        );
        names.extend(detached(change).map(str::to_owned));
        let found = names.iter().filter_map(|name| BackingVolume::named(cache, name));
        found.map(|(object, _)| (*object.key).clone()).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let step =
            cache.object(key).and_then(|object| next(cache, object, BackingVolume::of(object)?));
        Plan::of(step.into_iter().collect())
    }
}

fn next(cache: &Cache, object: &Object, holding: BackingVolume<'_>) -> Option<Step> {
    let (name, made_for) = (&object.key.name, holding.made_for());
    let respec = |spec| Some(object.patch(None, json!({"spec": spec})));
    if let Some(step) = trash::release(cache, object, holding) {
        return Some(step);
    }
    if holding.is_to_be_erased() {
        if holding.is_erased(cache) {
            return match object.terminating() {
                true => object
                    .metadata
                    .has_finalizer(BYTES_PROTECTION)
                    .then(|| remove_finalizer(object, BYTES_PROTECTION)),
                false => Some(object.delete(Propagation::Background)),
            };
        }
    } else if !made_for.is_empty() && is_held(cache, name, holding) {
        return respec(json!({"madeFor": null}));
    } else if object.terminating() {
        if !is_held(cache, name, holding)
            && !has_pending_copy(cache, name, holding)
            && !is_attached(cache, name)
        {
            // The original cluster of a restore may still use the directory: only the object is deleted.
            if object.metadata.labels.contains_key(restore_hold::LABEL) {
                let is_protected = object.metadata.has_finalizer(BYTES_PROTECTION);
                return is_protected.then(|| remove_finalizer(object, BYTES_PROTECTION));
            }
            return respec(json!({"erase": true}));
        }
    } else if !made_for.is_empty() && !is_awaited(cache, name, made_for) {
        return Some(object.delete(Propagation::Background));
    }
    let BackingVolume::Single(Allotment { spec, status, .. }) = holding else { return None };
    let has_work = spec.erase || !status.was_created() || status.bytes < spec.bytes;
    let is_ready = cache.node(&spec.node_name).is_some_and(|node| filter::ready(node));
    if spec.nfs.is_some() && has_work && !is_ready {
        return respec(json!({"nodeName": nfs_provisioning_node(cache)?}));
    }
    None
}

fn is_held(cache: &Cache, name: &str, holding: BackingVolume<'_>) -> bool {
    let is_snapshot = matches!(holding, BackingVolume::Single(it) if it.spec.snapshot);
    let mut contents = Content::all(cache).take_while(|_| is_snapshot);
    volumes_of(cache, name).any(|volume| !deleter::is_due(cache, volume))
        || contents.any(|content| snapshotter::needs_allotment(&content, name))
}

/// Whether a node may have the volume mounted. A pod and its claim can be gone before the node has unstaged the volume, but the volume
/// stays in `volumesAttached` until it has left `volumesInUse` or the node is fenced.
fn is_attached(cache: &Cache, handle: &str) -> bool {
    unique_names(handle).any(|name| cache.linked::<Node>(&IndexKey::Lists(name)).next().is_some())
}

/// The handles of the volumes that a change removes from a Node's `volumesAttached`.
fn detached(change: &Change) -> impl Iterator<Item = &str> {
    let after = change.after::<Node>();
    let before = change.before::<Node>().into_iter().flat_map(|node| listed(node));
    let removed =
        before.filter(move |name| after.is_none_or(|node| listed(node).all(|it| it != *name)));
    removed.filter_map(|name| Some(name.split_once('^')?.1))
}

/// Whether the storage is the source of a pending clone or the target of a replicated volume's snapshot.
fn has_pending_copy(cache: &Cache, name: &str, holding: BackingVolume<'_>) -> bool {
    let link = IndexKey::CopyOf(name.to_owned());
    let singles = cache.linked::<Allotment>(&link).map(BackingVolume::Single);
    let mut copies = singles.chain(cache.linked(&link).map(BackingVolume::Replicated));
    let source = cache.named::<ReplicatedVolume>("", holding.source());
    copies.any(BackingVolume::needs_source)
        || source.and_then(|it| it.spec.snapshot.as_ref()).is_some_and(|it| it.name == name)
}

/// Whether the PVC or VolumeSnapshotContent with this UID may still use the storage.
fn is_awaited(cache: &Cache, name: &str, uid: &str) -> bool {
    cache.by_uid(uid).is_some_and(|object| {
        let taken = Claim::of(&object.view).and_then(|claim| claim.volume.as_deref());
        // A replicated volume being restored waits for its source snapshot.
        let is_filled = BackingVolume::of(object).is_some_and(|it| !it.needs_source());
        !object.terminating() && !is_filled && taken.is_none_or(|volume| volume == name)
    })
}
