//! Scheduling failure reporting: the FailedScheduling message and the `PodScheduled` condition.

use std::collections::BTreeMap;

use podium_types::k8s::api::core::v1::PodCondition;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::problem::Unscheduled;
use podium_types::{Now, Step};

use super::filter::Reason;
use crate::pod::{Pod, Unschedulable};

const SCHEDULED: &str = "PodScheduled";

/// Formats the FailedScheduling message, such as `0/3 nodes are available: 1 node(s) had untolerated taint {k: v}, 2
/// Insufficient cpu.`
pub(super) fn message(nodes: usize, reasons: &BTreeMap<Reason, usize>) -> String {
    if nodes == 0 {
        return Unscheduled::NoNodes.to_string();
    }
    let mut parts: Vec<String> =
        reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    parts.sort();
    format!(
        "{}.",
        Unscheduled::Rejected { nodes: &nodes.to_string(), rejections: &parts.join(", ") }
    )
}

/// The step that sets `PodScheduled=False` with this reason and message, unless it is already set.
pub(super) fn set_unschedulable(pod: &Pod, refusal: &Unschedulable, now: Now) -> Option<Step> {
    if pod.scheduling_failure.as_deref() == Some(refusal) {
        return None;
    }
    let mut all = pod.conditions();
    let before = all.iter().find(|condition| condition.type_ == SCHEDULED);
    let since = before.filter(|before| before.status == "False");
    let since = since.and_then(|before| before.last_transition_time.clone());
    let condition = PodCondition {
        type_: SCHEDULED.to_owned(),
        status: "False".to_owned(),
        reason: Some(refusal.reason.clone()),
        message: Some(refusal.message.clone()),
        last_transition_time: Some(since.unwrap_or(Time(now.wall))),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    };
    all.retain(|condition| condition.type_ != SCHEDULED);
    all.push(condition);
    Some(pod.set_status(
        &serde_json::json!({"conditions": all, "nominatedNodeName": refusal.nominated}),
    ))
}
