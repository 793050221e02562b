//! HorizontalPodAutoscaler (HPA) controller.
//!
//! ```text
//!   every 10 s ─► pod usage from nodes ────────┬─► desired replicas ─► scaling behavior ─► recommendation ─► plan
//!            └──► custom and external metrics ─┘
//! ```
//!
//! Only nodes that run autoscaled pods are queried; without an HPA nothing is measured. Recent recommendations live
//! only in the leader's memory. A new leader seeds them with the current replica count, so a failover never accelerates
//! scaling.

use podium_types::k8s::api::autoscaling::v2::HorizontalPodAutoscaler;
use podium_types::kinds::autoscaling::metric_query::Scale;
use podium_types::object::list_at;
use podium_types::{Now, ObjectKey, Severity};
use serde_json::{Value, json};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::plan::Plan;
use crate::workload::status;

mod behavior;
mod custom_metrics;
mod metrics_poller;
mod replica_calculator;
mod target;

use target::Workload;

pub(crate) use metrics_poller::MetricsPoller;
pub use metrics_poller::Summaries;

const COMPONENT: &str = "horizontal-pod-autoscaler";

#[derive(Debug, Clone, Copy, Default)]
pub struct Autoscaler;

/// The replica recommendation for one HPA from one metrics round.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recommendation {
    /// The HPA's generation. The recommendation is ignored once the HPA changes.
    generation: Option<i64>,
    /// The replica count when the metrics were read. Once the workload's count differs, the recommendation has been
    /// applied or is stale.
    from: i32,
    to: i32,
    /// The target's `scale` subresource, if the target is a custom resource.
    scale: Option<Scale>,
    /// `status.currentMetrics`.
    metrics: Vec<Value>,
    /// The reason why some or all metrics are unavailable.
    failure: Option<ConditionReason>,
    /// The reason why the recommendation was limited, if it differs from the replica count that the metrics call for.
    limit: Option<ConditionReason>,
}

/// Reason and message of a condition.
type ConditionReason = (&'static str, String);

impl Controller for Autoscaler {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, _: &Cache, _: &Change) -> Vec<ObjectKey> {
        Vec::new()
    }

    fn keys_for_advice(&self, autoscaler: &ObjectKey) -> Vec<ObjectKey> {
        vec![autoscaler.clone()]
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        plan(cache, key, now).unwrap_or_default()
    }
}

/// Applies the HPA's latest recommendation to its target and its status. `None` if it has no current recommendation.
fn plan(cache: &Cache, key: &ObjectKey, now: Now) -> Option<Plan> {
    let (object, autoscaler) = cache.get_with_object::<HorizontalPodAutoscaler>(key)?;
    let recommendation = cache.recommendations.get(object.uid())?;
    if recommendation.generation != object.metadata.generation || object.terminating() {
        return None;
    }
    let mut plan = Plan::nothing();
    let stored_status = json!(autoscaler.status);
    let target = Workload::resolve(cache, autoscaler, recommendation.scale.as_ref());
    let mut new_status = recommendation.status(&stored_status, target.is_some(), now);
    if let Some(target) = target.filter(|workload| {
        recommendation.from != recommendation.to && workload.still_has_replicas(recommendation.from)
    }) {
        let message =
            format!("New size: {}; previous size: {}", recommendation.to, recommendation.from);
        plan.push_with_event(
            target.scale_to(recommendation.to),
            object.build_event(COMPONENT, Severity::Normal, "SuccessfulRescale", message),
        );
        new_status["lastScaleTime"] = now.time().into();
    }
    plan.steps.extend(status::write(object, &stored_status, &new_status));
    Some(plan)
}

impl Recommendation {
    /// Builds the HPA's status. Unchanged conditions keep their transition times from `stored_status`.
    fn status(&self, stored_status: &Value, has_workload: bool, now: Now) -> Value {
        let scale_failure = if has_workload { None } else { self.failure.as_ref() };
        // Each condition's type, its normal status and reason, and the exception that inverts it.
        let conditions = [
            ("AbleToScale", true, "ReadyForNewScale", scale_failure),
            ("ScalingActive", true, "ValidMetricFound", self.failure.as_ref()),
            ("ScalingLimited", false, "DesiredWithinRange", self.limit.as_ref()),
        ];
        let conditions = conditions.map(|(kind, is_normally_true, reason, exception)| {
            let is_true = if exception.is_some() { !is_normally_true } else { is_normally_true };
            let mut condition = build_condition(stored_status, kind, is_true, now);
            condition["reason"] = json!(reason);
            if let Some((reason, message)) = exception {
                condition["reason"] = json!(reason);
                condition["message"] = json!(message);
            }
            condition
        });
        let mut status = json!({
            "observedGeneration": self.generation, "currentReplicas": self.from, "desiredReplicas": self.to,
            "currentMetrics": self.metrics, "conditions": conditions,
        });
        if let Some(time) = stored_status.get("lastScaleTime") {
            status["lastScaleTime"] = time.clone();
        }
        status
    }
}

/// Builds a condition without a reason. It keeps the transition time of an equal one in the status `stored_status`.
fn build_condition(stored_status: &Value, kind: &str, is_true: bool, now: Now) -> Value {
    let status = if is_true { "True" } else { "False" };
    let mut stored = list_at(stored_status, &["conditions"]).iter();
    let since =
        match stored.find(|condition| condition["type"] == kind && condition["status"] == status) {
            Some(unchanged) => unchanged["lastTransitionTime"].clone(),
            None => now.time().into(),
        };
    json!({"type": kind, "status": status, "lastTransitionTime": since})
}
