//! ComponentStatus: the health of the control plane's components (`kubectl get cs`). It is computed on read.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind, Rules, Scope, Verb};
use crate::schema::{MergeMarker, by};
use crate::table::{Column, NAME, name, string, text};

/// The API resource `componentstatuses`.
pub const RESOURCE: GroupResource = GroupResource::new("", "componentstatuses");

const MERGE: &[MergeMarker] = &[("ComponentStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        verbs: &[Verb::Get, Verb::List],
        merge_markers: MERGE,
        review_kind: Some(ReviewKind::Components),
        ..ResourceDefinition::new(RESOURCE, "ComponentStatus", ComponentStatus)
    }
    .short(&["cs"])
}

struct ComponentStatus;

impl Rules for ComponentStatus {
    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Status", "Healthy or Unhealthy."),
            string("Message", "The result of a successful check."),
            string("Error", "The reason for a failed check."),
        ]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        let condition = &object["conditions"][0];
        let status = if condition["status"] == "True" { "Healthy" } else { "Unhealthy" };
        vec![
            name(object),
            status.into(),
            text(condition, &["message"], ""),
            text(condition, &["error"], ""),
        ]
    }
}
