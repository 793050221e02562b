//! The status of a workload: written if it is another than before, and not at every pod of thousands.

use std::time::Duration;

use podium_types::Step;
use serde::Serialize;
use serde_json::{Value, json};

use crate::object::Object;
use crate::plan::Plan;

/// How long numbers that are on the move may stay unwritten. Whoever watches a rollout sees two a second; a workload that
/// grows by thousands of pods a second would otherwise write as often as the store commits.
pub(crate) const PATIENCE: Duration = Duration::from_millis(500);

/// The step that gives an object this status, if it has another and nobody has changed the object since.
pub(crate) fn write<S: Serialize + PartialEq>(
    object: &Object,
    before: &S,
    after: &S,
) -> Option<Step> {
    if before == after {
        return None;
    }
    let value = |status: &S| podium_types::to_value(status).ok();
    Some(write_noted(object, &value(before)?, value(after)?, None))
}

/// The same together with annotations, for what a controller has to remember and the status has no field for.
pub(crate) fn write_noted(
    object: &Object,
    before: &Value,
    after: Value,
    notes: Option<Value>,
) -> Step {
    let mut metadata = json!({"uid": object.uid(), "resourceVersion": object.revision.to_string()});
    if let Some(notes) = notes {
        metadata["annotations"] = notes;
    }
    let patch = json!({"metadata": metadata, "status": replacing(before, after)});
    Step::Patch { key: (*object.key).clone(), subresource: Some("status"), patch }
}

/// Adds a status to a plan. If there is nothing else to do, it may wait for [`PATIENCE`], unless it is `news`: something that
/// somebody waits for.
pub(crate) fn add(plan: &mut Plan, step: Step, news: bool) {
    let alone = plan.steps.is_empty();
    plan.push(step);
    plan.may_wait = (alone && !news).then_some(PATIENCE);
}

/// The merge patch (RFC 7386) that leaves `after` where `before` was.
fn replacing(before: &Value, after: Value) -> Value {
    let Value::Object(before) = before else { return after };
    let Value::Object(mut after) = after else { return after };
    for (key, value) in before {
        match after.get_mut(key) {
            Some(present) => *present = replacing(value, present.take()),
            None => drop(after.insert(key.clone(), Value::Null)),
        }
    }
    Value::Object(after)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::replacing;

    #[test]
    fn what_is_gone_is_said_to_be() {
        let before = json!({"a": 1, "b": {"c": 1, "d": 2}, "e": [1, 2]});
        let after = json!({"b": {"d": 3}, "e": [2], "f": 4});
        let patch = json!({"a": null, "b": {"c": null, "d": 3}, "e": [2], "f": 4});
        assert_eq!(replacing(&before, after), patch);
    }
}
