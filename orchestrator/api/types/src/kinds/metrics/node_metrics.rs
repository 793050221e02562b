//! NodeMetrics (metrics.k8s.io): a node's current resource usage.

use jiff::Timestamp;
use serde_json::Value;

use super::summary::{self, Summary};
use crate::GroupResource;
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::Column;

/// The API resource `nodes.metrics.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("metrics.k8s.io", "nodes");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        ..ResourceDefinition::metrics(RESOURCE, "NodeMetrics", NodeMetrics)
    }
}

/// Builds a Node's metrics, if it has run long enough to have any.
#[must_use]
pub fn build(node: &Value, summary: &Summary) -> Option<Value> {
    let mut metrics = summary.node.load.head("NodeMetrics", node);
    metrics["usage"] = summary.node.load.usage()?;
    super::summary::annotate_disks(&mut metrics, [("state", &summary.node.fs)]);
    Some(metrics)
}

struct NodeMetrics;

impl Rules for NodeMetrics {
    fn columns(&self) -> Vec<Column> {
        summary::columns()
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        summary::cells(object, std::slice::from_ref(object))
    }
}
