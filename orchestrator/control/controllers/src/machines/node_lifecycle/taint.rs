//! Taints derived from node state (Kubernetes' taint nodes by condition). Using taints lets pods opt out with
//! tolerations.

use podium_types::k8s::api::core::v1::{Node, Taint};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::{Now, ObjectKey};
use serde_json::json;

use super::condition;
use crate::machines::node_health::{Liveness, NodeAssessment};
use podium_types::Step;

/// The node has stopped sending heartbeats.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The node reports that it cannot run pods.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The node is cordoned.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Conditions that keep new pods away while they are true.
pub(crate) const PRESSURES: [(&str, &str); 3] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
];

pub(crate) const NO_SCHEDULE: &str = "NoSchedule";
pub(crate) const NO_EXECUTE: &str = "NoExecute";

type TaintKey = (&'static str, &'static str);

/// A node's `NoExecute` taints.
pub fn no_execute(node: &Node) -> impl Iterator<Item = &Taint> {
    all(node).filter(|taint| taint.effect == NO_EXECUTE)
}

/// Whether a node has been declared dead.
pub fn is_dead(node: &Node) -> bool {
    no_execute(node).any(|taint| taint.key == UNREACHABLE)
}

/// All taints of a node.
pub fn all(node: &Node) -> impl Iterator<Item = &Taint> {
    node.spec.iter().flat_map(|spec| spec.taints.iter().flatten())
}

fn is_managed(taint: &Taint) -> bool {
    let key = taint.key.as_str();
    let is_state_taint = key == UNREACHABLE || key == NOT_READY || key == UNSCHEDULABLE;
    (is_state_taint || PRESSURES.iter().any(|(_, pressure)| *pressure == key))
        && matches!(taint.effect.as_str(), NO_SCHEDULE | NO_EXECUTE)
}

/// The step that updates a node's managed taints, if they differ from the desired ones.
pub(super) fn reconcile(
    key: &ObjectKey,
    node: &Node,
    assessment: Option<&NodeAssessment>,
    now: Now,
) -> Option<Step> {
    let desired = list_desired(node, assessment);
    let matches =
        |taint: &Taint, (key, effect): &TaintKey| taint.key == *key && taint.effect == *effect;
    let is_surplus =
        |taint: &Taint| is_managed(taint) && !desired.iter().any(|entry| matches(taint, entry));
    let missing = |entry: &&TaintKey| !all(node).any(|taint| matches(taint, entry));
    let missing: Vec<&TaintKey> = desired.iter().filter(missing).collect();
    if missing.is_empty() && !all(node).any(is_surplus) {
        return None;
    }
    let mut taints: Vec<Taint> = all(node).filter(|taint| !is_surplus(taint)).cloned().collect();
    taints.extend(missing.into_iter().map(|(key, effect)| Taint {
        key: (*key).to_owned(),
        effect: (*effect).to_owned(),
        time_added: Some(Time(now.wall)),
        value: None,
    }));
    let taints = if taints.is_empty() { None } else { Some(taints) };
    Some(super::patch(key, node, None, ("spec", &json!({"taints": taints}))))
}

/// Lists the managed taints that a node should have, from its cordon, its health assessment and its conditions.
fn list_desired(node: &Node, assessment: Option<&NodeAssessment>) -> Vec<TaintKey> {
    let mut desired = Vec::new();
    let cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    if cordoned {
        desired.push((UNSCHEDULABLE, NO_SCHEDULE));
    }
    match assessment.map(|assessment| assessment.liveness) {
        Some(Liveness::Dead | Liveness::Returning) => {
            desired.extend([(UNREACHABLE, NO_SCHEDULE), (UNREACHABLE, NO_EXECUTE)]);
        }
        Some(Liveness::Suspect) => desired.push((UNREACHABLE, NO_SCHEDULE)),
        Some(Liveness::Alive) | None => {
            let is_long_unready = assessment.is_some_and(|assessment| assessment.long_unready);
            // Without a health assessment, keep the previous leader's.
            let is_unassessed = assessment.is_none() && condition::is(node, "Ready", "Unknown");
            match condition::ready(node).map(|ready| ready.status.as_str()) {
                Some("True") => {}
                Some("Unknown") if is_unassessed => {
                    desired.push((UNREACHABLE, NO_SCHEDULE));
                    if is_dead(node) {
                        desired.push((UNREACHABLE, NO_EXECUTE));
                    }
                }
                // Heartbeats have resumed, and the condition is about to be updated.
                Some("Unknown") => {}
                Some(_) | None => {
                    desired.push((NOT_READY, NO_SCHEDULE));
                    if is_long_unready {
                        desired.push((NOT_READY, NO_EXECUTE));
                    }
                }
            }
        }
    }
    let pressures = PRESSURES.iter().filter(|(kind, _)| condition::is(node, kind, "True"));
    desired.extend(pressures.map(|(_, key)| (*key, NO_SCHEDULE)));
    desired
}
