//! Storage object in use protection: finalizers keep a PVC while a bound pod uses it, a PV while it is bound or
//! attached, and a VolumeAttributesClass while either references it.
//!
//! The API server adds each finalizer at creation. This controller restores it if an update drops it.

use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::storage::{ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION};
use podium_types::{Now, ObjectKey};

use super::{Attachment, Claim, IndexKey, Volume, links, users};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::{Object, Typed, TypedView};
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};
use crate::volumes::volume_drivers::{find_source_claim, is_awaited_by_clone};

#[derive(Debug, Clone, Copy, Default)]
pub struct Protection;

impl Controller for Protection {
    fn name(&self) -> &'static str {
        "storage-protection-controller"
    }

    /// Enqueues the changed object if it needs a finalizer, and the terminating PVCs, PVs and VolumeAttributesClasses
    /// that it may have kept in use.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let protected_key = |index_key| match index_key {
            IndexKey::Uses(claim) => Some(claim),
            IndexKey::ReferencesVolume(name) | IndexKey::Attaches(name) => {
                Some(ObjectKey::new(Volume::RESOURCE, "", name))
            }
            IndexKey::AttributesClass(name) => {
                Some(ObjectKey::new(resources::VOLUME_ATTRIBUTES_CLASSES, "", name))
            }
            _ => None,
        };
        let mut keys: Vec<_> =
            change.before.iter().flat_map(links).filter_map(protected_key).collect();
        if change.key.resource == Claim::RESOURCE {
            let reserved =
                cache.by_storage_key::<Volume>(&IndexKey::ReservedFor((*change.key).clone()));
            keys.extend(reserved.map(|volume| (*volume.identity.key).clone()));
        }
        keys.extend(change.versions_of::<Claim>().filter_map(|claim| find_source_claim(claim)));
        let served = change.versions_of::<Allotment>().map(|allotment| &allotment.spec.claim);
        let served =
            served.chain(change.versions_of::<ReplicatedVolume>().map(|volume| &volume.spec.claim));
        let claims = served.filter_map(|path| path.split_once('/'));
        let claims = claims.filter_map(|(namespace, name)| cache.named::<Claim>(namespace, name));
        keys.extend(claims.filter_map(|claim| find_source_claim(claim)));
        keys.retain(|key| cache.object(key).is_some_and(Object::terminating));
        keys.extend(change.after.as_ref().and_then(finalizer).map(|_| (*change.key).clone()));
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let found = cache.object(key).and_then(|object| Some((object, finalizer(object)?)));
        let Some((object, finalizer)) = found else { return Plan::nothing() };
        match (object.terminating(), object.metadata.has_finalizer(finalizer)) {
            (false, false) => Plan::from_steps(vec![object.add_finalizer(finalizer)]),
            (true, true) if !is_in_use(cache, object) => {
                Plan::from_steps(vec![remove_finalizer(object, finalizer)])
            }
            _ => Plan::nothing(),
        }
    }
}

fn finalizer(object: &Object) -> Option<&'static str> {
    match &object.view {
        TypedView::Claim(_) => Some(CLAIM_PROTECTION),
        TypedView::Volume(_) => Some(VOLUME_PROTECTION),
        _ => (object.key.resource == resources::VOLUME_ATTRIBUTES_CLASSES)
            .then_some(ATTRIBUTES_PROTECTION),
    }
}

/// Whether a PVC is used by a pod or a waiting clone, a PV is bound or attached, or a VolumeAttributesClass is referenced.
fn is_in_use(cache: &Cache, object: &Object) -> bool {
    let name = &object.key.name;
    match &object.view {
        TypedView::Claim(claim) => {
            let is_mounted =
                users(cache, claim).next().is_some() && !planted_bugs::active(Bug::DropClaimInUse);
            is_mounted || is_awaited_by_clone(cache, &object.key)
        }
        TypedView::Volume(volume) => {
            let claim = volume.claim(cache);
            let mut attachments =
                cache.by_storage_key::<Attachment>(&IndexKey::Attaches(name.clone()));
            claim.is_some_and(|claim| claim.volume.as_ref().is_none_or(|named| named == name))
                || attachments.any(|attachment| attachment.managed_volume(cache).is_some())
        }
        _ => {
            let link = IndexKey::AttributesClass(name.clone());
            cache.by_storage_key::<Claim>(&link).next().is_some()
                || cache.by_storage_key::<Volume>(&link).next().is_some()
        }
    }
}
