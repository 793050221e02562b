//! Conversion of HorizontalPodAutoscaler to and from autoscaling/v1, which has one metric and no behavior. The other fields are carried in
//! an annotation, so that read-modify-write loses nothing.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cpu_at;
use crate::k8s::api::autoscaling::v2::{HorizontalPodAutoscalerBehavior, MetricSpec};
use crate::object::{annotation, child_mut, list_at, map_of, set_annotation};

/// The annotation that carries the v2-only fields. It is never stored.
pub(super) const REST: &str = "podium.dev/autoscaling-v2";

const TARGET: &str = "targetCPUUtilizationPercentage";
const CURRENT: &str = "currentCPUUtilizationPercentage";

/// The v2-only fields, as carried in a v1 object's annotation. Schemas do not cover annotations, so these types validate the content.
#[derive(Serialize, Deserialize)]
struct V2Fields {
    metrics: Vec<MetricSpec>,
    behavior: Option<HorizontalPodAutoscalerBehavior>,
}

/// Returns the index and percentage of the CPU utilization metric, the only metric that v1 supports.
fn cpu(metrics: &[Value], side: &str) -> Option<(usize, Value)> {
    let sources = metrics.iter().map(|metric| &metric["resource"]).enumerate();
    let mut of_cpu = sources.filter(|(_, source)| source["name"] == "cpu");
    of_cpu
        .find_map(|(place, source)| Some((place, source[side].get("averageUtilization")?.clone())))
}

pub(super) fn from_v2(stored: &Value) -> Value {
    let mut object = stored.clone();
    map_of(&mut object).insert("apiVersion".to_owned(), json!("autoscaling/v1"));
    let metrics = list_at(stored, &["spec", "metrics"]);
    let target = cpu(metrics, "target");
    let has_more = metrics.len() > usize::from(target.is_some());
    let spec = child_mut(map_of(&mut object), "spec");
    spec.remove("metrics");
    spec.extend(target.map(|(_, percent)| (TARGET.to_owned(), percent)));
    let behavior = spec.remove("behavior");
    if has_more || behavior.is_some() {
        let rest = json!({"metrics": metrics, "behavior": behavior});
        set_annotation(&mut object, REST, Some(&rest.to_string()));
    }
    if let Some(Value::Object(status)) = object.get_mut("status") {
        status.retain(|field, _| field != "conditions" && field != "currentMetrics");
        status.entry("currentReplicas").or_insert(json!(0));
        let current = cpu(list_at(stored, &["status", "currentMetrics"]), "current");
        status.extend(current.map(|(_, percent)| (CURRENT.to_owned(), percent)));
    }
    object
}

/// Converts a v1 HPA to v2. If the annotation with the v2 fields cannot be parsed, it is left in place, and validation rejects it.
pub(super) fn to_v2(given: &Value) -> Value {
    let mut object = given.clone();
    map_of(&mut object).insert("apiVersion".to_owned(), json!("autoscaling/v2"));
    let rest =
        json!(annotation(given, REST).and_then(|it| serde_json::from_str::<V2Fields>(it).ok()));
    if !rest.is_null() {
        set_annotation(&mut object, REST, None);
    }
    let spec = child_mut(map_of(&mut object), "spec");
    let mut metrics = list_at(&rest, &["metrics"]).to_vec();
    let place = cpu(&metrics, "target").map_or(0..0, |(place, _)| place..place + 1);
    metrics.splice(place, spec.remove(TARGET).map(|percent| cpu_at(&percent)));
    if !metrics.is_empty() {
        spec.insert("metrics".to_owned(), metrics.into());
    }
    if !rest["behavior"].is_null() {
        spec.insert("behavior".to_owned(), rest["behavior"].clone());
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
