//! Conversion of HorizontalPodAutoscaler to and from autoscaling/v1, which has one metric and no behavior. The other
//! fields are carried in an annotation, so that read-modify-write loses nothing.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cpu_at;
use crate::k8s::api::autoscaling::v2::{HorizontalPodAutoscalerBehavior, MetricSpec};
use crate::object::{annotation, child_mut, ensure_map, list_at, set_annotation};

/// The annotation that carries the v2-only fields. It is never stored.
pub(super) const REST: &str = "podium.dev/autoscaling-v2";

const TARGET: &str = "targetCPUUtilizationPercentage";
const CURRENT: &str = "currentCPUUtilizationPercentage";

/// The v2-only fields, as carried in a v1 object's annotation. Schemas do not cover annotations, so these types
/// validate the content.
#[derive(Serialize, Deserialize)]
struct V2Fields {
    metrics: Vec<MetricSpec>,
    behavior: Option<HorizontalPodAutoscalerBehavior>,
}

/// Returns the index and percentage of the CPU utilization metric, the only metric that v1 supports.
fn find_cpu_metric(metrics: &[Value], side: &str) -> Option<(usize, Value)> {
    let sources = metrics.iter().map(|metric| &metric["resource"]).enumerate();
    let mut cpu_sources = sources.filter(|(_, source)| source["name"] == "cpu");
    cpu_sources
        .find_map(|(index, source)| Some((index, source[side].get("averageUtilization")?.clone())))
}

/// Converts a stored HPA to v1. Fields that v1 lacks go into the annotation [`REST`].
pub(super) fn from_v2(stored: &Value) -> Value {
    let mut object = stored.clone();
    ensure_map(&mut object).insert("apiVersion".to_owned(), json!("autoscaling/v1"));
    let metrics = list_at(stored, &["spec", "metrics"]);
    let target = find_cpu_metric(metrics, "target");
    let has_other_metrics = metrics.len() > usize::from(target.is_some());
    let spec = child_mut(ensure_map(&mut object), "spec");
    spec.remove("metrics");
    spec.extend(target.map(|(_, percent)| (TARGET.to_owned(), percent)));
    let behavior = spec.remove("behavior");
    if has_other_metrics || behavior.is_some() {
        let v2_fields = json!({"metrics": metrics, "behavior": behavior});
        set_annotation(&mut object, REST, Some(&v2_fields.to_string()));
    }
    if let Some(Value::Object(status)) = object.get_mut("status") {
        status.retain(|field, _| field != "conditions" && field != "currentMetrics");
        status.entry("currentReplicas").or_insert(json!(0));
        let current = find_cpu_metric(list_at(stored, &["status", "currentMetrics"]), "current");
        status.extend(current.map(|(_, percent)| (CURRENT.to_owned(), percent)));
    }
    object
}

/// Converts a v1 HPA to v2. If the annotation with the v2 fields cannot be parsed, it is left in place, and validation
/// rejects it.
pub(super) fn to_v2(v1: &Value) -> Value {
    let mut object = v1.clone();
    ensure_map(&mut object).insert("apiVersion".to_owned(), json!("autoscaling/v2"));
    let v2_fields =
        json!(annotation(v1, REST).and_then(|text| serde_json::from_str::<V2Fields>(text).ok()));
    if !v2_fields.is_null() {
        set_annotation(&mut object, REST, None);
    }
    let spec = child_mut(ensure_map(&mut object), "spec");
    let mut metrics = list_at(&v2_fields, &["metrics"]).to_vec();
    // The v1 target replaces the CPU metric, or else becomes the first metric.
    let cpu_range = find_cpu_metric(&metrics, "target").map_or(0..0, |(index, _)| index..index + 1);
    metrics.splice(cpu_range, spec.remove(TARGET).map(|percent| cpu_at(&percent)));
    if !metrics.is_empty() {
        spec.insert("metrics".to_owned(), metrics.into());
    }
    if !v2_fields["behavior"].is_null() {
        spec.insert("behavior".to_owned(), v2_fields["behavior"].clone());
    }
    if let Some(Value::Object(status)) = object.get_mut("status")
        && let Some(percent) = status.remove(CURRENT)
    {
        let cpu = json!({"name": "cpu", "current": {"averageUtilization": percent}});
        status.insert("currentMetrics".to_owned(), json!([{"type": "Resource", "resource": cpu}]));
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v1_update_changes_cpu_target_and_preserves_v2_fields() {
        let memory =
            json!({"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}});
        let spec = |percent: i32| {
            json!({
                "maxReplicas": 3, "behavior": {"scaleDown": {"selectPolicy": "Disabled"}},
                "metrics": [{"type": "Resource", "resource": memory}, cpu_at(&json!(percent))],
            })
        };
        let mut old = from_v2(&json!({"metadata": {"name": "a"}, "spec": spec(50)}));
        assert_eq!(old["spec"], json!({"maxReplicas": 3, TARGET: 50}));
        old["spec"][TARGET] = json!(60);
        let stored = to_v2(&old);
        assert_eq!((&stored["spec"], annotation(&stored, REST)), (&spec(60), None));
    }
}
