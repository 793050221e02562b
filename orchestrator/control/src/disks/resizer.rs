//! A claim that has its volume: that grows when the claim asks for more, and the claim's conditions say how its bytes stand.
//!
//! The node grows file and file system in one go, in use or not, so no pod has to come or to wait for it.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, LOCAL_DRIVER};
use podium_types::{Now, ObjectKey, Severity};
use serde_json::{Value, json};

use super::{allotment, bytes, handle_of, quantity, touched, volumes_of};
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::Plan;
use crate::storage::{Claim, Volume};
use crate::world::{Change, World};

const COMPONENT: &str = "disk-resizer";
const RESIZING: &str = "Resizing";
const CANNOT_GROW: &str = "ControllerResizeError";
const LOST: &str = "VolumeLost";

/// The type of a condition that holds, and its message.
type Condition = (&'static str, String);

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Resizer;

impl Controller for Resizer {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, world: &World, change: &Change) -> Vec<ObjectKey> {
        let volumes =
            touched(world, change).into_iter().flat_map(|(name, _)| volumes_of(world, name));
        let volumes = volumes.chain(change.after::<Volume>().map(|it| &**it));
        let claims = volumes.filter_map(|volume| Some(volume.kept_for.clone()?.0));
        claims.chain(change.after::<Claim>().map(|_| (*change.key).clone())).collect()
    }

    fn plan(&self, world: &World, key: &ObjectKey, now: Now) -> Plan {
        let found = world.whole::<Claim>(key).filter(|(_, claim)| claim.phase == "Bound");
        let Some((object, claim)) = found else { return Plan::nothing() };
        let Some((volume, handle)) = claim.bound(world).and_then(|it| Some((it, handle_of(it)?)))
        else {
            return Plan::nothing();
        };
        let mut plan = Plan::nothing();
        let condition = match allotment(world, handle) {
            Some((order, allotment)) => lost(world, allotment)
                .or_else(|| grow(&mut plan, claim, volume, (order, allotment))),
            None if volume.csi.as_ref().is_some_and(|(driver, _)| driver == LOCAL_DRIVER) => {
                Some((LOST, format!("there is no Allotment {handle}")))
            }
            // An export that was there before.
            None => return plan,
        };
        note(&mut plan, (object, claim), volume, condition, now);
        plan
    }
}

fn lost(world: &World, Allotment { spec, status, .. }: &Allotment) -> Option<Condition> {
    let node = &spec.node_name;
    if spec.nfs.is_none() && world.node(node).is_none() {
        return Some((
            LOST,
            format!("its bytes are on the machine {node}, which has left the cluster"),
        ));
    }
    (status.phase == Some(AllotmentPhase::Lost))
        .then(|| (LOST, format!("on {node}: {}", status.message)))
}

fn grow(
    plan: &mut Plan,
    claim: &Claim,
    volume: &Volume,
    (object, Allotment { spec, status, .. }): (&Object, &Allotment),
) -> Option<Condition> {
    let (asked, wanted) = (claim.shape.size, bytes(claim.shape.size));
    // Also downwards, when a wish that could not be granted is taken back.
    if spec.bytes != wanted && spec.bytes.max(wanted) > status.bytes {
        plan.push(object.patch(None, json!({"spec": {"bytes": wanted}})));
    }
    if status.bytes < wanted {
        return Some(match status.message.as_str() {
            "" => (RESIZING, format!("to {asked}")),
            why => (CANNOT_GROW, format!("on {}: {why}", spec.node_name)),
        });
    }
    if volume.shape.size < asked {
        let size = quantity(status.bytes).max(asked).to_string();
        plan.push(volume.head.patch(None, json!({"spec": {"capacity": {"storage": size}}})));
    }
    None
}

/// Brings capacity and our conditions in the claim's status up to date.
fn note(
    plan: &mut Plan,
    (object, claim): (&Object, &Claim),
    volume: &Volume,
    condition: Option<Condition>,
    now: Now,
) {
    let is_ours =
        |it: &&Value| [RESIZING, CANNOT_GROW, LOST].iter().any(|name| it["type"] == *name);
    let (ours, others): (Vec<&Value>, Vec<&Value>) = claim.conditions.iter().partition(is_ours);
    let holds = match (&condition, ours.as_slice()) {
        (Some((name, message)), [said]) => said["type"] == *name && said["message"] == *message,
        (condition, said) => condition.is_none() && said.is_empty(),
    };
    let (size, has_grown) = (volume.shape.size, claim.capacity < volume.shape.size);
    if holds && !has_grown {
        return;
    }
    let said = condition.as_ref().map(|(name, message)| {
        json!({"type": name, "status": "True", "message": message, "lastTransitionTime": now.time()})
    });
    let conditions: Vec<&Value> = others.into_iter().chain(&said).collect();
    let status = json!({"conditions": conditions, "capacity": {"storage": size.to_string()}});
    let step = object.patch(Some("status"), json!({"status": status}));
    let (severity, reason, message) = match condition {
        Some((LOST, why)) => (Severity::Warning, LOST, why),
        Some((CANNOT_GROW, why)) => (Severity::Warning, "VolumeResizeFailed", why),
        None if has_grown => {
            (Severity::Normal, "VolumeResizeSuccessful", format!("it has {size} now"))
        }
        Some(_) | None => {
            plan.push(step);
            return;
        }
    };
    plan.push_told(step, object.notice(COMPONENT, severity, reason, message));
}
