//! Volume expansion for the built-in storage drivers (the counterpart of the CSI external-resizer). Also sets the health conditions of
//! bound PVCs.
//!
//! The node expands the volume's backing file and its file system in one step, whether or not the volume is mounted. Expansion therefore
//! needs no running pod, and delays none.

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
        let volumes = volumes.chain(change.after::<Volume>().map(|it| &**it));
        let claims = volumes.filter_map(|volume| Some(volume.claim_ref.clone()?.0));
        claims.chain(change.after::<Claim>().map(|_| (*change.key).clone())).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let found = cache.get_with_object::<Claim>(key).filter(|(_, claim)| claim.phase == "Bound");
        let Some((object, claim)) = found else { return Plan::nothing() };
        let Some((volume, handle)) = claim.bound(cache).and_then(|it| Some((it, handle_of(it)?)))
        else {
            return Plan::nothing();
        };
        let mut plan = Plan::nothing();
        let condition = match BackingVolume::named(cache, handle) {
            Some((order, holding @ BackingVolume::Single(allotment))) => lost(cache, allotment)
                .or_else(|| grow(cache, &mut plan, (claim, volume), (order, holding))),
            Some((order, holding @ BackingVolume::Replicated(record))) => {
                replicated::closed(cache, record)
                    .map(|why| (CLOSED, why))
                    .or_else(|| grow(cache, &mut plan, (claim, volume), (order, holding)))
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

fn lost(cache: &Cache, Allotment { spec, status, .. }: &Allotment) -> Option<Condition> {
    let node = &spec.node_name;
    if spec.nfs.is_none() && cache.node(node).is_none() {
        return Some((
            LOST,
            format!("the volume's data is on machine {node}, which has left the cluster"),
        ));
    }
    (status.phase == Some(AllotmentPhase::Lost))
        .then(|| (LOST, format!("on {node}: {}", status.message)))
}

fn grow(
    cache: &Cache,
    plan: &mut Plan,
    (claim, volume): (&Claim, &Volume),
    (object, holding): (&Object, BackingVolume<'_>),
) -> Option<Condition> {
    let (asked, wanted) = (claim.shape.size, bytes(claim.shape.size));
    let (ordered, has) = holding.bytes();
    let is_to_be_ordered = match holding {
        // The request may also decrease, when a failed expansion is withdrawn.
        BackingVolume::Single(_) => ordered != wanted && ordered.max(wanted) > has,
        BackingVolume::Replicated(record) if wanted < ordered => wanted >= record.committed_bytes(),
        BackingVolume::Replicated(_) if wanted <= ordered.max(has) => false,
        BackingVolume::Replicated(record) => {
            match replicated::space_shortage(cache, record, wanted) {
                Some(why) => return Some((CANNOT_GROW, why)),
                None => true,
            }
        }
    };
    if is_to_be_ordered {
        plan.push(object.patch(None, json!({"spec": {"bytes": wanted}})));
    }
    if has < wanted {
        let resizing = || (RESIZING, format!("expanding the volume to {asked}"));
        return Some(holding.node_error().map_or_else(resizing, |why| (CANNOT_GROW, why)));
    }
    if volume.shape.size < asked {
        let size = quantity(has).max(asked).to_string();
        plan.push(volume.head.patch(None, json!({"spec": {"capacity": {"storage": size}}})));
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
    let is_ours = |it: &&Value| {
        [RESIZING, CANNOT_GROW, LOST, CLOSED, DEGRADED].iter().any(|name| it["type"] == *name)
    };
    let (ours, others): (Vec<&Value>, Vec<&Value>) = claim.conditions.iter().partition(is_ours);
    let holds = match (&condition, ours.as_slice()) {
        (Some((name, message)), [existing]) => {
            existing["type"] == *name && existing["message"] == *message
        }
        (condition, existing) => condition.is_none() && existing.is_empty(),
    };
    let (size, has_grown) = (volume.shape.size, claim.capacity < volume.shape.size);
    if holds && !has_grown {
        return;
    }
    let existing = condition.as_ref().map(|(name, message)| {
        json!({"type": name, "status": "True", "message": message, "lastTransitionTime": now.time()})
    });
    let conditions: Vec<&Value> = others.into_iter().chain(&existing).collect();
    let status = json!({"conditions": conditions, "capacity": {"storage": size.to_string()}});
    let step = object.patch(Some("status"), json!({"status": status}));
    let (severity, reason, message) = match condition {
        Some((name @ (LOST | CLOSED | DEGRADED), why)) => (Severity::Warning, name, why),
        Some((CANNOT_GROW, why)) => (Severity::Warning, "VolumeResizeFailed", why),
        None if has_grown => {
            (Severity::Normal, "VolumeResizeSuccessful", format!("Expanded the volume to {size}"))
        }
        Some(_) | None => {
            plan.push(step);
            return;
        }
    };
    plan.push_with_event(step, object.notice(COMPONENT, severity, reason, message));
}
