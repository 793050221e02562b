//! Node lifecycle controller: reflects node health in Node conditions, taints and pod readiness.
//!
//! [`crate::machines::node_health`] detects failures, and [`crate::machines::taint_eviction`] evicts pods.
//!
//! ```text
//!   node state              Ready condition   managed taints                                  pod readiness
//!   alive, ready            True (reported)   none                                            as reported
//!   alive, not ready        False (reported)  not-ready; also NoExecute after 300 s           as reported
//!   silent with most nodes  Unknown           unreachable                                     unchanged
//!   dead                    Unknown           unreachable, also NoExecute                     not Ready
//!   recovering              as reported       unreachable, also NoExecute, during probation   as reported
//! ```
//!
//! While a Node's Ready condition is Unknown, so is that of its Machine object; otherwise the machine reports its own.
//! Raft voters get the control-plane label. Cordoned nodes and nodes under pressure are tainted as in Kubernetes.
//!
//! # Invariants
//!
//! - Taints that this controller does not manage are never changed.
//! - If a node is silent together with most other nodes, its pods stay in their Services, because the fault may be the
//!   leader's.

use podium_types::k8s::api::core::v1::{Node, PodCondition};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::{EventRecord, Machine, Now, ObjectKey, Severity, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::node_health::{Liveness, NodeAssessment};
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::{self, Pod};

pub mod condition;
mod role;
pub mod taint;

const COMPONENT: &str = "node-controller";

#[derive(Debug, Clone, Copy, Default)]
pub struct NodeLifecycle;

impl Controller for NodeLifecycle {
    fn name(&self) -> &'static str {
        "node-lifecycle-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.key.resource == Node::RESOURCE || change.key.resource == Machine::RESOURCE {
            return vec![key_of(&change.key.name)];
        }
        let pod = change.after::<Pod>();
        let pod = pod.filter(|pod| {
            liveness(cache, &pod.node) == Some(Liveness::Dead) && needs_not_ready(pod)
        });
        pod.map(|pod| key_of(&pod.node)).into_iter().collect()
    }

    fn keys_for_assessment(&self, node: &str) -> Vec<ObjectKey> {
        vec![key_of(node)]
    }

    fn is_high_priority(&self) -> bool {
        true
    }

    /// Updates the Node's taints, conditions or role label to match its health assessment (`assessment`), and marks a
    /// dead node's pods not ready.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let (Some(object), Some(node)) = (cache.object(key), cache.get::<Node>(key)) else {
            return Plan::nothing();
        };
        if object.terminating() {
            return Plan::nothing();
        }
        let assessment = cache.assessment(&key.name);
        let mut plan = Plan::nothing();
        // The patches share a resourceVersion precondition, so send one at a time. Taints go first because they trigger
        // eviction.
        if let Some(step) = taint::reconcile(key, node, assessment, now) {
            plan.push(step);
        } else if let Some(step) = condition::reconcile(key, node, assessment, now) {
            plan.push_with_event(step, build_event(object, assessment));
        } else {
            plan.steps.extend(role::reconcile(cache, key, node));
        }
        plan.steps.extend(condition::machine_unknown(cache, &key.name, assessment, now));
        if assessment.is_some_and(|assessment| assessment.liveness == Liveness::Dead) {
            let ready_pods = cache.pods_on(&key.name).filter(|pod| needs_not_ready(pod));
            plan.steps.extend(ready_pods.filter_map(|pod| mark_not_ready(pod, now)));
        }
        plan
    }
}

fn key_of(node: &str) -> ObjectKey {
    ObjectKey::new(Node::RESOURCE, "", node)
}

fn liveness(cache: &Cache, node: &str) -> Option<Liveness> {
    cache.assessment(node).map(|assessment| assessment.liveness)
}

/// Whether a pod on a dead node still has to be marked not ready, temporarily or permanently.
fn needs_not_ready(pod: &Pod) -> bool {
    let may_return = || {
        let ready = pod.conditions().into_iter().find(|condition| condition.type_ == "Ready");
        ready.is_some_and(|ready| ready.reason.as_deref() == Some(pod::NODE_NOT_READY))
    };
    !pod.finished() && (pod.ready() || (pod.terminating() && may_return()))
}

fn mark_not_ready(pod: &Pod, now: Now) -> Option<Step> {
    let mut all = pod.conditions();
    let ready = all.iter_mut().find(|condition| condition.type_ == "Ready")?;
    let reason = if pod.terminating() { pod::NODE_LOST } else { pod::NODE_NOT_READY };
    *ready = PodCondition {
        status: "False".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some("The pod's node is not responding.".to_owned()),
        last_transition_time: Some(Time(now.wall)),
        ..ready.clone()
    };
    Some(pod.set_conditions(&all))
}

fn build_event(node: &Object, assessment: Option<&NodeAssessment>) -> EventRecord {
    let lost = assessment.is_some_and(|assessment| {
        matches!(assessment.liveness, Liveness::Dead | Liveness::Suspect)
    });
    let reason = if lost { "NodeNotReady" } else { "NodeReady" };
    let message = format!("Node {} status is now: {reason}", node.key.name);
    node.build_event(COMPONENT, Severity::Normal, reason, message)
}

/// Patches the Node, conditional on its resourceVersion.
pub(crate) fn patch(
    key: &ObjectKey,
    node: &Node,
    subresource: Option<&'static str>,
    (field, value): (&str, &serde_json::Value),
) -> Step {
    Step::Patch {
        key: key.clone(),
        subresource,
        patch: json!({
            "metadata": {"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version},
            field: value,
        }),
    }
}
