//! Node conditions that the control plane sets on behalf of an unreachable node.

use podium_types::k8s::api::core::v1::{Node, NodeCondition};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use podium_types::{Machine, Now, ObjectKey};
use serde_json::json;

use crate::cache::Cache;
use crate::machines::node_health::{Liveness, NodeAssessment};
use crate::object::Typed;
use podium_types::Step;

/// The self-reported conditions, which become Unknown while the node is silent.
const SELF_REPORTED: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
const REASON: &str = "NodeStatusUnknown";
const MESSAGE: &str = "Kubelet stopped posting node status.";
/// The reason for a node that a quorum recovery has left out. Later leaders and `podium why` read it.
const LOST_REASON: &str = "DeclaredLost";
const LOST_MESSAGE: &str = "The cluster's quorum was recovered without this machine.";

/// Returns the node's condition of type `kind`.
#[must_use]
pub fn find<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == kind)
}

/// A node's `Ready` condition.
#[must_use]
pub fn ready(node: &Node) -> Option<&NodeCondition> {
    find(node, "Ready")
}

/// Whether a condition has this status.
#[must_use]
pub fn is(node: &Node, kind: &str, status: &str) -> bool {
    find(node, kind).is_some_and(|condition| condition.status == status)
}

/// Whether a leader has recorded that a quorum recovery left the node out. The node's return ends that.
pub(crate) fn is_lost(node: &Node) -> bool {
    ready(node).is_some_and(|ready| {
        ready.status == "Unknown" && ready.reason.as_deref() == Some(LOST_REASON)
    })
}

/// The step that aligns the conditions with the health assessment, if they differ.
pub(super) fn reconcile(
    key: &ObjectKey,
    node: &Node,
    assessment: Option<&NodeAssessment>,
    now: Now,
) -> Option<Step> {
    let assessment = assessment?;
    let mut conditions =
        node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let cause = if assessment.is_lost { (LOST_REASON, LOST_MESSAGE) } else { (REASON, MESSAGE) };
    let is_recorded = is(node, "Ready", "Unknown") && is_lost(node) == assessment.is_lost;
    match assessment.liveness {
        Liveness::Dead | Liveness::Suspect if is_recorded => return None,
        Liveness::Dead | Liveness::Suspect => {
            if ready(node).is_none() {
                conditions
                    .push(NodeCondition { type_: "Ready".to_owned(), ..NodeCondition::default() });
            }
            conditions
                .iter_mut()
                .filter(|condition| SELF_REPORTED.contains(&condition.type_.as_str()))
                .for_each(|condition| set(condition, "Unknown", cause, now));
        }
        Liveness::Alive | Liveness::Returning if !is(node, "Ready", "Unknown") => return None,
        // The node restores its other conditions itself.
        Liveness::Alive | Liveness::Returning => {
            let ready = conditions.iter_mut().find(|condition| condition.type_ == "Ready")?;
            if assessment.ready {
                set(ready, "True", ("KubeletReady", "the node runs pods"), now);
            } else {
                set(ready, "False", ("KubeletNotReady", "the node cannot run pods"), now);
            }
        }
    }
    Some(super::patch(key, node, Some("status"), ("status", &json!({"conditions": conditions}))))
}

/// The step that sets a silent Machine's Ready condition to Unknown. The machine restores it on recovery.
pub(super) fn machine_unknown(
    cache: &Cache,
    name: &str,
    assessment: Option<&NodeAssessment>,
    now: Now,
) -> Option<Step> {
    if !matches!(assessment?.liveness, Liveness::Dead | Liveness::Suspect) {
        return None;
    }
    let key = ObjectKey::new(Machine::RESOURCE, "", name);
    let machine = cache.get::<Machine>(&key)?;
    let mut conditions = machine.status.as_ref()?.conditions.clone();
    let ready = conditions
        .iter_mut()
        .find(|condition| condition.type_ == "Ready" && condition.status != "Unknown")?;
    *ready = Condition {
        status: "Unknown".to_owned(),
        reason: REASON.to_owned(),
        message: "The machine stopped sending heartbeats.".to_owned(),
        last_transition_time: Time(now.wall),
        ..ready.clone()
    };
    let preconditions = json!({
        "uid": machine.metadata.uid, "resourceVersion": machine.metadata.resource_version,
    });
    let patch = json!({"metadata": preconditions, "status": {"conditions": conditions}});
    Some(Step::Patch { key, subresource: Some("status"), patch })
}

fn set(condition: &mut NodeCondition, status: &str, (reason, message): (&str, &str), now: Now) {
    if condition.status != status {
        condition.last_transition_time = Some(Time(now.wall));
    }
    condition.status = status.to_owned();
    condition.reason = Some(reason.to_owned());
    condition.message = Some(message.to_owned());
}
