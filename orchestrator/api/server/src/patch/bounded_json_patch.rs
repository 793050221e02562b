//! JSON Patch (RFC 6902) with per-operation limits. Otherwise a few `copy` operations could exhaust memory, and a few `move` operations the
//! stack.

use json_patch::{AddOperation, Patch, PatchOperation};
use serde_json::Value;

/// Maximum number of operations, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;
/// Limit on the bytes that a patch copies or moves. It exceeds the size of the largest object, as counted by [`measure`].
const CARRIED_BYTES: usize = 8 * 1024 * 1024;
/// Depth limit. Stored objects must stay within the parser's 128 levels, even inside a list.
const DEPTH_MAX: usize = 100;

/// Handling of a failed `test` operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailedTest {
    IsAnError,
    /// A failed `test` leaves the object unchanged without an error, as in admission policies.
    ChangesNothing,
}

/// Applies a patch. The error completes a sentence that starts with "the patch".
pub(crate) fn apply(
    before: &Value,
    patch: Patch,
    failed_test: FailedTest,
) -> Result<Value, String> {
    if before.is_null() {
        return Err("modifies the object, which is not supported for this operation".into());
    }
    if patch.0.len() > OPERATIONS_MAX {
        return Err(format!("has more than {OPERATIONS_MAX} operations"));
    }
    let (mut object, mut carried) = (before.clone(), 0);
    for step in patch.0 {
        let Some(step) = lenient(step, &object) else { continue };
        let (put, is_carried) = match &step {
            PatchOperation::Add(step) => (Some(&step.value), false),
            PatchOperation::Replace(step) => (Some(&step.value), false),
            PatchOperation::Copy(step) => (object.pointer(step.from.as_str()), true),
            PatchOperation::Move(step) => (object.pointer(step.from.as_str()), true),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => (None, false),
        };
        let (bytes, levels) = put.map(measure).unwrap_or_default();
        carried += if is_carried { bytes } else { 0 };
        let path = step.path().as_str();
        if carried > CARRIED_BYTES || levels + path.matches('/').count() > DEPTH_MAX {
            return Err("makes the object too large or too deep".into());
        }
        let done = json_patch::patch(&mut object, std::slice::from_ref(&step));
        if failed_test == FailedTest::ChangesNothing
            && done.is_err()
            && matches!(step, PatchOperation::Test(_))
        {
            return Ok(before.clone());
        }
        done.map_err(|error| format!("does not apply: {path:.256}: {}", error.kind))?;
    }
    Ok(object)
}

/// Adapts an operation to treat a missing field as null, as Kubernetes does. Webhooks rely on `replace` for missing fields, and the `kube`
/// crate uses `test` on one before adding the first finalizer. Returns `None` if the operation is already satisfied.
fn lenient(step: PatchOperation, object: &Value) -> Option<PatchOperation> {
    let is_absent = |path: &str| {
        let above = path.rsplit_once('/').and_then(|(above, _)| object.pointer(above));
        above.is_some_and(Value::is_object) && object.pointer(path).is_none()
    };
    match step {
        PatchOperation::Replace(it) if is_absent(it.path.as_str()) => {
            Some(PatchOperation::Add(AddOperation { path: it.path, value: it.value }))
        }
        PatchOperation::Test(it) if it.value.is_null() && is_absent(it.path.as_str()) => None,
        step => Some(step),
    }
}

/// Returns a value's approximate memory size and depth.
fn measure(value: &Value) -> (usize, usize) {
    let with = |(bytes, levels): (usize, usize), (name, part): (usize, &Value)| {
        let (more, below) = measure(part);
        (bytes + name + more, levels.max(below + 1))
    };
    let own = size_of::<Value>();
    match value {
        Value::Array(items) => items.iter().map(|item| (0, item)).fold((own, 1), with),
        Value::Object(map) => {
            map.iter().map(|(name, it)| (own + name.len(), it)).fold((own, 1), with)
        }
        other => (own + other.as_str().map_or(0, str::len), 0),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(steps: Vec<Value>) -> Result<Value, String> {
        let patch = serde_json::from_value(steps.into()).expect("a patch");
        apply(&json!({"a": {"b": [1]}}), patch, FailedTest::IsAnError)
    }

    #[test]
    fn replace_accepts_a_missing_field_but_not_a_missing_item() {
        let replace =
            |path: &str| patched(vec![json!({"op": "replace", "path": path, "value": 2})]);
        assert_eq!(replace("/a/c"), Ok(json!({"a": {"b": [1], "c": 2}})));
        assert_eq!(replace("/a/b/0"), Ok(json!({"a": {"b": [2]}})));
        assert!(replace("/a/b/1").is_err() && replace("/c/d").is_err());
    }

    #[test]
    fn json_patch_test_operation_treats_a_missing_field_as_null() {
        let holds = |path: &str, value| {
            patched(vec![json!({"op": "test", "path": path, "value": value})]).is_ok()
        };
        assert!(holds("/a/c", Value::Null));
        assert!(
            !holds("/a/b", Value::Null) && !holds("/a/c", json!([])) && !holds("/c/d", Value::Null)
        );
    }

    #[test]
    fn small_patch_cannot_create_a_huge_or_deep_object() {
        let doubling =
            (0..64).map(|it| json!({"op": "copy", "from": "/a", "path": format!("/a/{it}")}));
        let burying = [
            json!({"op": "add", "path": "/c", "value": {}}),
            json!({"op": "move", "from": "/a", "path": "/c/a"}),
            json!({"op": "move", "from": "/c", "path": "/a"}),
        ];
        for steps in [doubling.collect(), burying.into_iter().cycle().take(9000).collect()] {
            assert!(patched(steps).is_err_and(|why| why.contains("too large or too deep")));
        }
    }
}
