//! Volume expansion for the built-in storage drivers (the counterpart of the CSI external-resizer). Also sets the
//! health conditions of bound PVCs.
//!
//! The node expands the volume's backing file and its file system in one step, whether or not the volume is mounted.
//! Expansion therefore needs no running pod, and delays none.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase};
use podium_types::{Now, ObjectKey, Severity};
use serde_json::{Value, json};

use super::replicated::{self, CLOSED, DEGRADED};
use super::{BackingVolume, affected, bytes, handle_of, is_on_disks, quantity, volumes_of};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::Plan;
use crate::volumes::storage::{Claim, Volume};

const COMPONENT: &str = "disk-resizer";
const RESIZING: &str = "Resizing";
const CANNOT_GROW: &str = "ControllerResizeError";
const LOST: &str = "VolumeLost";

/// The type and message of a PVC condition whose status is True.
type Condition = (&'static str, String);

#[derive(Debug, Clone, Copy, Default)]
pub struct Resizer;

impl Controller for Resizer {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let volumes =
            affected(cache, change).into_iter().flat_map(|(name, _)| volumes_of(cache, name));
        let volumes = volumes.chain(change.after::<Volume>().map(|volume| &**volume));
        let claims = volumes.filter_map(|volume| Some(volume.claim_ref.clone()?.0));
        claims.chain(change.after::<Claim>().map(|_| (*change.key).clone())).collect()
    }

    /// Expands a bound PVC's volume if needed, and reports at most one condition: lost or closed, else resizing, else
    /// degraded.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let bound_claim =
            cache.get_with_object::<Claim>(key).filter(|(_, claim)| claim.phase == "Bound");
        let Some((object, claim)) = bound_claim else { return Plan::nothing() };
        let Some((volume, handle)) =
            claim.bound(cache).and_then(|volume| Some((volume, handle_of(volume)?)))
        else {
            return Plan::nothing();
        };
        let mut plan = Plan::nothing();
        let condition = match BackingVolume::named(cache, handle) {
            Some((storage_object, storage @ BackingVolume::Single(allotment))) => {
                check_lost(cache, allotment).or_else(|| {
                    expand(cache, &mut plan, (claim, volume), (storage_object, storage))
                })
            }
            Some((storage_object, storage @ BackingVolume::Replicated(record))) => {
                replicated::closed(cache, record)
                    .map(|message| (CLOSED, message))
                    .or_else(|| {
                        expand(cache, &mut plan, (claim, volume), (storage_object, storage))
                    })
                    .or_else(|| {
                        Some((DEGRADED, replicated::degraded(cache, record, now, &mut plan)?))
                    })
            }
            None if volume.csi.as_ref().is_some_and(|(driver, _)| is_on_disks(driver)) => {
                let is_replicated = replicated::is_replicated(volume);
                let kind = if is_replicated { "ReplicatedVolume" } else { "Allotment" };
                Some((LOST, format!("the volume's storage ({kind} {handle}) does not exist")))
            }
            // A pre-existing NFS export.
            None => return plan,
        };
        update_status(&mut plan, (object, claim), volume, condition, now);
        plan
    }
}

/// Reports an Allotment whose machine has left the cluster, or whose node reports its data as lost.
fn check_lost(cache: &Cache, Allotment { spec, status, .. }: &Allotment) -> Option<Condition> {
    let node = &spec.node_name;
    if spec.is_on_node() && cache.node(node).is_none() {
        return Some((
            LOST,
            format!("the volume's data is on machine {node}, which has left the cluster"),
        ));
    }
    (status.phase == Some(AllotmentPhase::Lost))
        .then(|| (LOST, format!("on {node}: {}", status.message)))
}

/// Passes a PVC's requested size on to its storage, and to its PV once the storage has it. Returns the PVC's condition
/// while the expansion is pending.
fn expand(
    cache: &Cache,
    plan: &mut Plan,
    (claim, volume): (&Claim, &Volume),
    (object, storage): (&Object, BackingVolume<'_>),
) -> Option<Condition> {
    let claim_size = claim.properties.size;
    let claim_bytes = bytes(claim_size);
    let (spec_bytes, actual_bytes) = storage.bytes();
    let must_update_spec = match storage {
        // The request may also decrease, when a failed expansion is withdrawn.
        BackingVolume::Single(_) => {
            spec_bytes != claim_bytes && spec_bytes.max(claim_bytes) > actual_bytes
        }
        BackingVolume::Replicated(record) if claim_bytes < spec_bytes => {
            claim_bytes >= record.committed_bytes()
        }
        BackingVolume::Replicated(_) if claim_bytes <= spec_bytes.max(actual_bytes) => false,
        BackingVolume::Replicated(record) => {
            match replicated::space_shortage(cache, record, claim_bytes) {
                Some(shortage) => return Some((CANNOT_GROW, shortage)),
                None => true,
            }
        }
    };
    if must_update_spec {
        plan.push(object.patch(None, json!({"spec": {"bytes": claim_bytes}})));
    }
    if actual_bytes < claim_bytes {
        return Some(match storage.node_error() {
            Some(error) => (CANNOT_GROW, error),
            None => (RESIZING, format!("expanding the volume to {claim_size}")),
        });
    }
    if volume.properties.size < claim_size {
        let size = quantity(actual_bytes).max(claim_size).to_string();
        plan.push(volume.identity.patch(None, json!({"spec": {"capacity": {"storage": size}}})));
    }
    None
}

/// Updates the capacity and this controller's conditions in the PVC's status.
fn update_status(
    plan: &mut Plan,
    (object, claim): (&Object, &Claim),
    volume: &Volume,
    condition: Option<Condition>,
    now: Now,
) {
    let is_managed = |condition: &&Value| {
        [RESIZING, CANNOT_GROW, LOST, CLOSED, DEGRADED]
            .iter()
            .any(|name| condition["type"] == *name)
    };
    let (managed, others): (Vec<&Value>, Vec<&Value>) =
        claim.conditions.iter().partition(is_managed);
    let is_up_to_date = match (&condition, managed.as_slice()) {
        (Some((name, message)), [existing]) => {
            existing["type"] == *name && existing["message"] == *message
        }
        (condition, existing) => condition.is_none() && existing.is_empty(),
    };
    let size = volume.properties.size;
    let has_grown = claim.capacity < size;
    if is_up_to_date && !has_grown {
        return;
    }
    let new_condition = condition.as_ref().map(|(name, message)| {
        json!({"type": name, "status": "True", "message": message, "lastTransitionTime": now.time()})
    });
    let conditions: Vec<&Value> = others.into_iter().chain(&new_condition).collect();
    let status = json!({"conditions": conditions, "capacity": {"storage": size.to_string()}});
    let step = object.patch(Some("status"), json!({"status": status}));
    let (severity, reason, message) = match condition {
        Some((name @ (LOST | CLOSED | DEGRADED), message)) => (Severity::Warning, name, message),
        Some((CANNOT_GROW, message)) => (Severity::Warning, "VolumeResizeFailed", message),
        None if has_grown => {
            (Severity::Normal, "VolumeResizeSuccessful", format!("Expanded the volume to {size}"))
        }
        Some(_) | None => {
            plan.push(step);
            return;
        }
    };
    plan.push_with_event(step, object.build_event(COMPONENT, severity, reason, message));
}
