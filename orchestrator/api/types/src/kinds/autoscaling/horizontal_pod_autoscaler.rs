//! HorizontalPodAutoscaler (HPA) defaulting and table columns. Stored as v2 and also served as v1.

mod v1;
mod validation;

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::defaults::set_default;
use crate::object::{child_mut, ensure_map, list_at};
use crate::resource::{Conversion, ResourceDefinition, Rules, ServedVersion, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, UNKNOWN, name, number, or_none};
use crate::table::{age_cell, string};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, Kind};

/// The API resource `horizontalpodautoscalers.autoscaling`.
pub const RESOURCE: GroupResource = GroupResource::new("autoscaling", "horizontalpodautoscalers");

const MERGE: &[MergeMarker] = &[("HorizontalPodAutoscalerStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let kind = |version| Kind::built_in("autoscaling", version, "HorizontalPodAutoscaler");
    let mut definition = ResourceDefinition {
        subresources: vec![Subresource::status()],
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::from_kind(RESOURCE, kind("v2"), Autoscaler)
            .short(&["hpa"])
            .with_all_category()
    };
    let conversion = Some(Conversion { from_storage: v1::from_v2, to_storage: v1::to_v2 });
    definition.versions.push(ServedVersion {
        kind: Arc::new(kind("v1")),
        conversion,
        fields: Vec::new(),
    });
    definition
}

/// A metric that targets an average CPU utilization, as a percentage of the pods' requests.
fn cpu_at(percent: &Value) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": percent});
    json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})
}

struct Autoscaler;

impl Rules for Autoscaler {
    fn set_defaults(&self, object: &mut Value) {
        let has_metrics = !list_at(object, &["spec", "metrics"]).is_empty();
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "minReplicas", 1);
        if !has_metrics {
            spec.insert("metrics".to_owned(), json!([cpu_at(&json!(80))]));
        }
        let Some(Value::Object(behavior)) = spec.get_mut("behavior") else { return };
        let policy =
            |unit: &str, value: i32| json!({"type": unit, "value": value, "periodSeconds": 15});
        let up = child_mut(behavior, "scaleUp");
        set_default(up, "stabilizationWindowSeconds", 0);
        set_default(up, "selectPolicy", "Max");
        set_default(up, "policies", json!([policy("Pods", 4), policy("Percent", 100)]));
        let down = child_mut(behavior, "scaleDown");
        set_default(down, "selectPolicy", "Max");
        set_default(down, "policies", json!([policy("Percent", 100)]));
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"desiredReplicas": 0}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        validation::validate_autoscaler(report, object);
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        for field in ["currentReplicas", "desiredReplicas"] {
            report.not_negative(&Path::Root.child("status").child(field), &object["status"][field]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Reference", "Scale target."),
            string("Targets", "Current and target values of the metrics."),
            string("MinPods", "Minimum number of replicas."),
            string("MaxPods", "Maximum number of replicas."),
            string("Replicas", "Current number of replicas."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let scaled = &object["spec"]["scaleTargetRef"];
        let metrics = list_at(object, &["spec", "metrics"]).iter().enumerate();
        let targets = metrics.map(|(index, metric)| {
            format_target(metric, &object["status"]["currentMetrics"][index])
        });
        vec![
            name(object),
            format!("{}/{}", text(scaled, "kind"), text(scaled, "name")).into(),
            or_none(&targets.collect::<Vec<_>>().join(", ")).into(),
            number(object, &["spec", "minReplicas"]).to_string().into(),
            number(object, &["spec", "maxReplicas"]),
            number(object, &["status", "currentReplicas"]),
            age_cell(object, now),
        ]
    }
}

/// The field that holds a metric's source, or `None` for an unknown type.
fn source_field(metric: &Value) -> Option<&'static str> {
    Some(match text(metric, "type") {
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "Pods" => "pods",
        "Object" => "object",
        "External" => "external",
        _ => return None,
    })
}

/// Formats a metric's current and target value for a table, such as `cpu: 12%/50%` or `3/10 (avg)`.
fn format_target(metric: &Value, status: &Value) -> String {
    let source = source_field(metric).unwrap_or_default();
    let target = &metric[source]["target"];
    let current = &status[source]["current"];
    let field = match text(target, "type") {
        "Utilization" => "averageUtilization",
        "Value" => "value",
        _ => "averageValue",
    };
    let [current, target] = [current, target].map(|side| match &side[field] {
        Value::Number(percent) => format!("{percent}%"),
        amount => amount.as_str().unwrap_or(UNKNOWN).to_owned(),
    });
    match (source, field) {
        ("object" | "external", "averageValue") => format!("{current}/{target} (avg)"),
        ("object" | "external" | "pods", _) => format!("{current}/{target}"),
        _ => format!("{}: {current}/{target}", text(&metric[source], "name")),
    }
}
