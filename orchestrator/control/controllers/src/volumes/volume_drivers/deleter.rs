//! PersistentVolume reclaim for the built-in drivers: `Delete` erases the data before removing the PV, and `Retain`
//! keeps it. Data in the [trash] outlives its PV.

use podium_types::{Now, ObjectKey, Propagation, Severity, Step};

use super::{BackingVolume, POLICY_PROTECTION, affected, handle_of, trash, volumes_of};
use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};
use crate::volumes::storage::{Claim, IndexKey, Volume, emit_once};

const COMPONENT: &str = "disk-deleter";

#[derive(Debug, Clone, Copy, Default)]
pub struct Deleter;

impl Controller for Deleter {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut volumes: Vec<&Volume> = affected(cache, change)
            .into_iter()
            .flat_map(|(name, _)| volumes_of(cache, name))
            .collect();
        if change.before::<Claim>().is_some() && change.after.is_none() {
            volumes.extend(
                cache.by_storage_key::<Volume>(&IndexKey::ReservedFor((*change.key).clone())),
            );
        }
        let changed = change.after::<Volume>().map(|volume| &**volume);
        let built_in =
            volumes.into_iter().chain(changed).filter(|volume| handle_of(volume).is_some());
        built_in.map(|volume| (*volume.identity.key).clone()).collect()
    }

    /// Applies a PV's reclaim policy. If its data should be erased, deletes the storage, and the PV once that is gone.
    /// Otherwise removes the finalizer of a deleted PV as soon as the policy can no longer apply.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some((object, volume)) = cache.get_with_object::<Volume>(key) else {
            return Plan::nothing();
        };
        let Some(handle) = handle_of(volume) else { return Plan::nothing() };
        let storage = BackingVolume::named(cache, handle);
        if storage.is_some_and(|(object, storage)| trash::release(cache, object, storage).is_some())
        {
            // Until the label is gone, only this PV keeps the trash from erasing the data.
            return Plan::nothing();
        }
        let should_erase = should_erase(cache, volume);
        // Storage in the trash outlives a PV that is due, which is then deleted as if it had none.
        let storage = storage
            .filter(|(_, storage)| !should_erase || trash::find_claim_uid(*storage).is_none());
        let step = match (storage, should_erase) {
            (Some((storage_object, _)), true) if !storage_object.terminating() => {
                Some(storage_object.delete(Propagation::Background))
            }
            (Some((_, storage)), true) => {
                return match storage.node_error() {
                    Some(error) if storage.is_to_be_erased() => emit_once(
                        cache,
                        key,
                        COMPONENT,
                        (Severity::Warning, "VolumeFailedDelete", error),
                    ),
                    Some(_) | None => Plan::nothing(),
                };
            }
            (None, true) if !object.terminating() => Some(object.delete(Propagation::Background)),
            // Until the Allotment is marked in use, this PV is the only record of that.
            (Some((_, storage)), false) if !storage.requester_uid().is_empty() => None,
            (Some(_), false) if is_erased_on_release(volume) => None,
            (_, _) => release_finalizer(object),
        };
        Plan::from_steps(step.into_iter().collect())
    }
}

/// Whether the PV's data should be erased. The phase alone is insufficient: it lags when an administrator rebinds the
/// PV to a PVC.
pub(super) fn should_erase(cache: &Cache, volume: &Volume) -> bool {
    if volume.identity.terminating && planted_bugs::active(Bug::EraseWithDeletedVolume) {
        return true;
    }
    let is_bound_elsewhere =
        |claim: &Claim| claim.volume.as_ref().is_some_and(|name| *name != volume.identity.key.name);
    is_erased_on_release(volume)
        && volume.phase == "Released"
        && volume.claim(cache).is_none_or(is_bound_elsewhere)
}

pub(super) fn is_erased_on_release(volume: &Volume) -> bool {
    volume.was_provisioned
        && volume.has_delete_policy
        && matches!(volume.claim_ref, Some((_, Some(_))))
}

fn release_finalizer(volume: &Object) -> Option<Step> {
    let waits = volume.terminating() && volume.metadata.has_finalizer(POLICY_PROTECTION);
    waits.then(|| remove_finalizer(volume, POLICY_PROTECTION))
}
