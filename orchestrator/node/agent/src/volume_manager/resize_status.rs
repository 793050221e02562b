//! The node's part of a PVC's resize status (KEP-1790). No I/O.
//!
//! ```text
//!   NodeResizePending ──▶ NodeResizeInProgress ──▶ no status, new capacity
//!          ▲                       │
//!          └── the resizer ── NodeResizeInfeasible
//! ```
//!
//! Older resizers set no status, only the condition `FileSystemResizePending`. Built-in drivers set neither.

use jiff::Timestamp;
use podium_plugin_api::Code;
use podium_types::object::{at, child_mut, ensure_map, list_at, str_at};
use podium_types::time::print_time;
use podium_types::{Quantity, quantity, storage};
use serde_json::{Value, json};

use super::driver::DriverError;

const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";

const PENDING_CONDITION: &str = "FileSystemResizePending";
const ERROR_CONDITION: &str = "NodeResizeError";
/// The conditions that a finished expansion removes.
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "ControllerResizeError", PENDING_CONDITION, ERROR_CONDITION];

/// Whether a volume needs node expansion. An external resizer signals this on the PVC. For a built-in driver, the sizes
/// of the PVC and the PersistentVolume are compared.
pub(super) fn is_due(claim: &Value, volume: &Value, is_built_in: bool) -> bool {
    let size = quantity::from_value(at(claim, &["status", "capacity", "storage"]));
    if is_built_in && size.is_some_and(|size| size.value() < storage::capacity(volume).value()) {
        return true;
    }
    match read_status(claim) {
        Some(status) => status == PENDING || status == IN_PROGRESS,
        None => has_condition(claim, PENDING_CONDITION),
    }
}

/// Returns the size to expand to: the one that the resizer has allocated, or else the capacity of the PersistentVolume.
pub(super) fn target_size<'a>(claim: &'a Value, volume: &'a Value) -> &'a Value {
    let allocated = at(claim, &["status", "allocatedResources", "storage"]);
    if read_status(claim).is_some() && !allocated.is_null() {
        return allocated;
    }
    at(volume, &["spec", "capacity", "storage"])
}

/// Returns the PVC as it is while the driver works.
pub(super) fn begin(claim: &Value) -> Value {
    replace_status(claim, IN_PROGRESS)
}

/// Returns the PVC after its expansion to `size`.
pub(super) fn finish(claim: &Value, size: &Value) -> Value {
    let mut finished = claim.clone();
    let status = child_mut(ensure_map(&mut finished), "status");
    child_mut(status, "capacity").insert("storage".to_owned(), size.clone());
    status.remove("allocatedResourceStatuses");
    if let Some(Value::Array(conditions)) = status.get_mut("conditions") {
        conditions
            .retain(|condition| !RESIZE_CONDITIONS.iter().any(|kind| condition["type"] == *kind));
    }
    finished
}

/// Returns the PVC after a failed expansion to `size`. Only `NodeResizeInfeasible` lets the resizer start over with
/// another size, so a repeated final error also leads there once the user has changed the request.
pub(super) fn fail(claim: &Value, size: &Value, error: &DriverError, now: Timestamp) -> Value {
    if !error.is_final() {
        return claim.clone();
    }
    let has_failed_before = has_condition(claim, ERROR_CONDITION);
    let requested = at(claim, &["spec", "resources", "requests", "storage"]);
    let is_abandoned = has_failed_before && !is_same_size(requested, size);
    let is_rejected =
        matches!(error.code, Some(Code::InvalidArgument | Code::OutOfRange | Code::NotFound));
    let mut failed =
        if is_rejected || is_abandoned { replace_status(claim, INFEASIBLE) } else { claim.clone() };
    if !has_failed_before {
        let mut conditions = list_at(claim, &["status", "conditions"]).to_vec();
        conditions.push(json!({
            "type": ERROR_CONDITION,
            "status": "True",
            "lastTransitionTime": print_time(now),
            "message": format!("failed to expand pvc with {error}"),
        }));
        child_mut(ensure_map(&mut failed), "status")
            .insert("conditions".to_owned(), conditions.into());
    }
    failed
}

fn read_status(claim: &Value) -> Option<&str> {
    str_at(claim, &["status", "allocatedResourceStatuses", "storage"])
}

/// Changes the resize status if there is one. A resizer that sets none would never clear it.
fn replace_status(claim: &Value, status: &str) -> Value {
    let mut changed = claim.clone();
    if read_status(claim).is_some() {
        changed["status"]["allocatedResourceStatuses"]["storage"] = status.into();
    }
    changed
}

fn has_condition(claim: &Value, kind: &str) -> bool {
    list_at(claim, &["status", "conditions"]).iter().any(|condition| condition["type"] == kind)
}

fn is_same_size(first: &Value, second: &Value) -> bool {
    quantity::from_value(first).map(Quantity::value)
        == quantity::from_value(second).map(Quantity::value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_claim() -> Value {
        json!({
            "spec": {"resources": {"requests": {"storage": "2048Mi"}}},
            "status": {
                "allocatedResources": {"storage": "2Gi"},
                "allocatedResourceStatuses": {"storage": IN_PROGRESS},
                "conditions": [{"type": PENDING_CONDITION}],
            },
        })
    }

    fn fail_with(claim: &Value, code: Option<Code>) -> Value {
        let error = DriverError { message: "no".to_owned(), code };
        fail(claim, &json!("2Gi"), &error, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn status_code_decides_how_a_failure_is_reported() {
        for (code, status, has_error) in [
            (None, IN_PROGRESS, false),
            (Some(Code::Aborted), IN_PROGRESS, false),
            (Some(Code::PermissionDenied), IN_PROGRESS, true),
            (Some(Code::InvalidArgument), INFEASIBLE, true),
            (Some(Code::OutOfRange), INFEASIBLE, true),
            (Some(Code::NotFound), INFEASIBLE, true),
        ] {
            let failed = fail_with(&build_claim(), code);
            assert_eq!(read_status(&failed), Some(status), "{code:?}");
            assert_eq!(has_condition(&failed, ERROR_CONDITION), has_error, "{code:?}");
            assert_eq!(is_due(&failed, &Value::Null, false), status == IN_PROGRESS, "{code:?}");
            assert_eq!(fail_with(&failed, code), failed, "{code:?}");
        }
    }

    #[test]
    fn failing_expansion_becomes_infeasible_when_the_request_changes() {
        let mut claim = fail_with(&build_claim(), Some(Code::Internal));
        claim["spec"]["resources"]["requests"]["storage"] = json!("1500Mi");
        assert_eq!(read_status(&fail_with(&claim, Some(Code::Internal))), Some(INFEASIBLE));
    }

    #[test]
    fn claim_of_an_older_resizer_gets_no_status_and_the_size_of_its_volume() {
        let volume = json!({"spec": {"capacity": {"storage": "3Gi"}}});
        let mut claim = build_claim();
        assert_eq!(target_size(&claim, &volume), "2Gi");
        claim["status"]["allocatedResourceStatuses"] = Value::Null;
        assert_eq!(target_size(&claim, &volume), "3Gi");
        let failed = fail_with(&begin(&claim), Some(Code::InvalidArgument));
        assert_eq!(read_status(&failed), None);
        assert!(is_due(&failed, &volume, false));
    }
}
