//! Writes the status of workloads. An unchanged status is not written, and updates are batched while many pods are
//! changing.

use std::time::Duration;

use podium_types::Step;
use serde::Serialize;
use serde_json::{Value, json};

use crate::object::Object;
use crate::plan::Plan;

/// The maximum delay of a counter-only update. A rollout shows two updates per second; a fast-growing workload would
/// otherwise write at every store commit.
pub(crate) const PATIENCE: Duration = Duration::from_millis(500);

/// The step that writes a changed status, conditional on the resourceVersion.
pub(crate) fn write<S: Serialize + PartialEq>(
    object: &Object,
    before: &S,
    after: &S,
) -> Option<Step> {
    if before == after {
        return None;
    }
    let value = |status: &S| podium_types::to_value(status).ok();
    Some(write_with_annotations(object, &value(before)?, value(after)?, None))
}

/// Writes the status together with annotations, which hold controller state that has no status field.
pub(crate) fn write_with_annotations(
    object: &Object,
    before: &Value,
    after: Value,
    annotations: Option<Value>,
) -> Step {
    let mut metadata = json!({"uid": object.uid(), "resourceVersion": object.revision.to_string()});
    if let Some(annotations) = annotations {
        metadata["annotations"] = annotations;
    }
    let patch = json!({"metadata": metadata, "status": merge_patch(before, after)});
    Step::Patch { key: (*object.key).clone(), subresource: Some("status"), patch }
}

/// Adds a status update to a plan. If it is the only step, it may be deferred by [`PATIENCE`], unless it is urgent
/// because clients are waiting for it.
pub(crate) fn add(plan: &mut Plan, step: Step, is_urgent: bool) {
    let is_only_step = plan.steps.is_empty();
    plan.push(step);
    plan.may_wait = (is_only_step && !is_urgent).then_some(PATIENCE);
}

/// The merge patch (RFC 7386) that turns `before` into `after`.
fn merge_patch(before: &Value, after: Value) -> Value {
    let Value::Object(before) = before else { return after };
    let Value::Object(mut after) = after else { return after };
    for (key, value) in before {
        match after.get_mut(key) {
            Some(present) => *present = merge_patch(value, present.take()),
            None => drop(after.insert(key.clone(), Value::Null)),
        }
    }
    Value::Object(after)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::merge_patch;

    #[test]
    fn merge_patch_nulls_removed_fields() {
        let before = json!({"a": 1, "b": {"c": 1, "d": 2}, "e": [1, 2]});
        let after = json!({"b": {"d": 3}, "e": [2], "f": 4});
        let patch = json!({"a": null, "b": {"c": null, "d": 3}, "e": [2], "f": 4});
        assert_eq!(merge_patch(&before, after), patch);
    }
}
