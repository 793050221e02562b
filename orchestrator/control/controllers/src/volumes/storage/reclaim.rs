//! PersistentVolume phases and reclaiming.
//!
//! A PV whose PVC is gone becomes `Released` and is not rebound, because it holds a user's data. Its driver deletes it
//! if the reclaim policy requires. The cache has every object, and a PVC predates any reference to its UID, so a
//! missing PVC has been deleted.

use podium_types::storage::BOUND_BY_CONTROLLER;
use podium_types::{Now, ObjectKey, Step};
use serde_json::json;

use super::binding::COMPONENT;
use super::{Claim, IndexKey, Volume};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};

/// The PV phase controller, keyed by PV.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reclaimer;

impl Controller for Reclaimer {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == Claim::RESOURCE {
            let kept =
                cache.by_storage_key::<Volume>(&IndexKey::ReservedFor((*change.key).clone()));
            return kept.map(|volume| (*volume.identity.key).clone()).collect();
        }
        change.after::<Volume>().map(|_| (*change.key).clone()).into_iter().collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let volume =
            cache.get::<Volume>(key).filter(|volume| volume.identity.field_error.is_none());
        let step = volume.and_then(|volume| next_step(cache, volume, now));
        Plan::from_steps(step.into_iter().collect())
    }
}

/// Returns the write that updates a PV's phase, or that undoes its reservation for a PVC that was bound to another PV.
fn next_step(cache: &Cache, volume: &Volume, now: Now) -> Option<Step> {
    let set_phase = |phase: &str, failure: Option<&str>| {
        let status = json!({
            "phase": phase, "lastPhaseTransitionTime": now.time(),
            "reason": failure.map(|_| "VolumeFailedDelete"), "message": failure,
        });
        (volume.phase != phase)
            .then(|| volume.identity.patch(Some("status"), json!({"status": status})))
    };
    let unbind = || {
        let metadata = json!({"annotations": {BOUND_BY_CONTROLLER: null}});
        Some(volume.identity.patch(None, json!({"metadata": metadata, "spec": {"claimRef": null}})))
    };
    let has_claim_uid = matches!(volume.claim_ref, Some((_, Some(_))));
    if !has_claim_uid {
        return set_phase("Available", None);
    }
    let Some(claim) = volume.claim(cache) else {
        let has_no_driver = volume.csi.is_none() && !volume.was_provisioned;
        return if planted_bugs::active(Bug::OfferReleasedVolume) {
            unbind()
        } else if volume.has_delete_policy && has_no_driver {
            set_phase(
                "Failed",
                Some(
                    "no driver can delete this volume: delete the PersistentVolume and its data by hand",
                ),
            )
        } else {
            set_phase("Released", None)
        };
    };
    // If two PVs were reserved for one PVC and the other was bound, this one was never written to.
    match claim.volume.as_ref()? {
        name if *name == volume.identity.key.name => set_phase("Bound", None),
        _ if volume.was_provisioned && volume.has_delete_policy => set_phase("Released", None),
        _ if volume.bound_by_controller => unbind(),
        _ => Some(volume.identity.patch(None, json!({"spec": {"claimRef": {"uid": null}}}))),
    }
}
