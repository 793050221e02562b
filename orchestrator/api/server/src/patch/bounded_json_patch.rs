//! JSON Patch (RFC 6902) with per-operation limits. Otherwise a few `copy` operations could exhaust memory, and a few
//! `move` operations the stack.

use json_patch::{AddOperation, Patch, PatchOperation};
use serde_json::Value;

/// Maximum number of operations, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;
/// Limit on the bytes that a patch copies or moves. It exceeds the size of the largest object, as counted by
/// [`measure`].
const COPIED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Depth limit. Stored objects must stay within the parser's 128 levels, even inside a list.
const DEPTH_MAX: usize = 100;

/// Handling of a failed `test` operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailedTest {
    IsAnError,
    /// A failed `test` leaves the object unchanged without an error, as in admission policies.
    ChangesNothing,
}

/// Why a patch cannot be applied. The text completes a sentence that starts with "the patch".
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonPatchError {
    #[error("modifies the object, which is not supported for this operation")]
    NoObject,
    #[error("has more than {OPERATIONS_MAX} operations")]
    TooManyOperations,
    #[error("makes the object too large or too deep")]
    TooLarge,
    #[error("does not apply: {path:.256}: {}", .source.kind)]
    Operation { path: String, source: json_patch::PatchError },
}

/// Applies a patch, one operation at a time, checking the limits before each.
pub(crate) fn apply(
    before: &Value,
    patch: Patch,
    failed_test: FailedTest,
) -> Result<Value, JsonPatchError> {
    if before.is_null() {
        return Err(JsonPatchError::NoObject);
    }
    if patch.0.len() > OPERATIONS_MAX {
        return Err(JsonPatchError::TooManyOperations);
    }
    let mut object = before.clone();
    let mut copied_bytes = 0;
    for operation in patch.0 {
        let Some(operation) = treat_missing_as_null(operation, &object) else { continue };
        let (inserted, is_copied) = match &operation {
            PatchOperation::Add(operation) => (Some(&operation.value), false),
            PatchOperation::Replace(operation) => (Some(&operation.value), false),
            PatchOperation::Copy(operation) => (object.pointer(operation.from.as_str()), true),
            PatchOperation::Move(operation) => (object.pointer(operation.from.as_str()), true),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => (None, false),
        };
        let (bytes, depth) = inserted.map(measure).unwrap_or_default();
        copied_bytes += if is_copied { bytes } else { 0 };
        let path = operation.path().as_str();
        if copied_bytes > COPIED_BYTES_MAX || depth + path.matches('/').count() > DEPTH_MAX {
            return Err(JsonPatchError::TooLarge);
        }
        let result = json_patch::patch(&mut object, std::slice::from_ref(&operation));
        if failed_test == FailedTest::ChangesNothing
            && result.is_err()
            && matches!(operation, PatchOperation::Test(_))
        {
            return Ok(before.clone());
        }
        result.map_err(|source| JsonPatchError::Operation { path: path.to_owned(), source })?;
    }
    Ok(object)
}

/// Adapts an operation to treat a missing field as null, as Kubernetes does. Webhooks rely on `replace` for missing
/// fields, and the `kube` crate uses `test` on one before adding the first finalizer. Returns `None` if the operation
/// is already satisfied.
fn treat_missing_as_null(operation: PatchOperation, object: &Value) -> Option<PatchOperation> {
    let is_absent = |path: &str| {
        let parent = path.rsplit_once('/').and_then(|(parent, _)| object.pointer(parent));
        parent.is_some_and(Value::is_object) && object.pointer(path).is_none()
    };
    match operation {
        PatchOperation::Replace(replace) if is_absent(replace.path.as_str()) => {
            Some(PatchOperation::Add(AddOperation { path: replace.path, value: replace.value }))
        }
        PatchOperation::Test(test) if test.value.is_null() && is_absent(test.path.as_str()) => None,
        operation => Some(operation),
    }
}

/// Returns a value's approximate memory size and depth.
fn measure(value: &Value) -> (usize, usize) {
    const NODE_BYTES: usize = size_of::<Value>();
    let add_child = |(bytes, depth): (usize, usize), (key_bytes, child): (usize, &Value)| {
        let (child_bytes, child_depth) = measure(child);
        (bytes + key_bytes + child_bytes, depth.max(child_depth + 1))
    };
    match value {
        Value::Array(items) => items.iter().map(|item| (0, item)).fold((NODE_BYTES, 1), add_child),
        Value::Object(map) => map
            .iter()
            .map(|(key, child)| (NODE_BYTES + key.len(), child))
            .fold((NODE_BYTES, 1), add_child),
        scalar => (NODE_BYTES + scalar.as_str().map_or(0, str::len), 0),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(steps: Vec<Value>) -> Result<Value, String> {
        let patch = serde_json::from_value(steps.into()).expect("a patch");
        apply(&json!({"a": {"b": [1]}}), patch, FailedTest::IsAnError)
            .map_err(|error| error.to_string())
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
