//! PodMetrics (metrics.k8s.io): a pod's current resource usage.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::summary::{self, Summary};
use crate::GroupResource;
use crate::object::{list_at, uid};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::Column;

/// The API resource `pods.metrics.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("metrics.k8s.io", "pods");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::metrics(RESOURCE, "PodMetrics", PodMetrics)
}

/// Builds a Pod's metrics, if it has run long enough to have any.
#[must_use]
pub fn build(pod: &Value, summary: &Summary) -> Option<Value> {
    let stats = summary.pods.iter().find(|stats| stats.pod_ref.uid == uid(pod))?;
    let mut metrics = stats.containers.first()?.load.head("PodMetrics", pod);
    let containers = stats.containers.iter();
    let containers = containers
        .map(|container| Some(json!({"name": container.name, "usage": container.load.usage()?})));
    metrics["containers"] = containers.collect::<Option<Value>>()?;
    let claims = stats
        .volume
        .iter()
        .filter_map(|volume| Some((volume.pvc_ref.as_ref()?.name.as_str(), &volume.disk)));
    super::summary::annotate_disks(&mut metrics, claims);
    Some(metrics)
}

struct PodMetrics;

impl Rules for PodMetrics {
    fn columns(&self) -> Vec<Column> {
        summary::columns()
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        summary::cells(object, list_at(object, &["containers"]))
    }
}
