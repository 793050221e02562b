//! Validation of the `metadata` fields in a request that the API server owns, such as `deletionTimestamp` and
//! `generation`. It runs early, because the server overwrites these fields before the normal validation.

use std::collections::BTreeSet;

use podium_types::object;
use podium_types::validation::{Cause, CauseReason};
use serde_json::Value;

use super::Target;
use super::allocation::invalid;
use crate::status::Status;

/// Rejects invalid values of server-owned fields. `stored` is `None` for a new object.
pub(super) fn check(
    target: &Target<'_>,
    object: &Value,
    stored: Option<&Value>,
) -> Result<(), Status> {
    let metadata = &object["metadata"];
    let mut causes = Vec::new();
    if let Some(stored) = stored {
        for field in ["deletionTimestamp", "deletionGracePeriodSeconds"] {
            if !metadata[field].is_null() && stored["metadata"][field].is_null() {
                causes.push(invalid(
                    &format!("metadata.{field}"),
                    &metadata[field],
                    "field is immutable",
                ));
            }
        }
    } else if !target.resource.definition.has_generation && object::generation(object) < 0 {
        causes.push(invalid(
            "metadata.generation",
            &metadata["generation"],
            "must be greater than or equal to 0",
        ));
    }
    let are_entries_changed = stored
        .is_none_or(|stored| stored["metadata"]["managedFields"] != metadata["managedFields"]);
    for (index, entry) in object::list_at(metadata, &["managedFields"]).iter().enumerate() {
        // Entries of other API versions are dropped.
        let is_kept =
            entry["apiVersion"] == *target.resource.definition.versions[0].kind.api_version();
        for (field, limit) in [("manager", 128), ("subresource", 256)] {
            if are_entries_changed
                && is_kept
                && entry[field].as_str().is_some_and(|text| text.len() > limit)
            {
                causes.push(Cause {
                    reason: CauseReason::TooLong,
                    field: format!("metadata.managedFields[{index}].{field}"),
                    message: format!("Too long: may not be more than {limit} bytes"),
                });
            }
        }
    }
    if causes.is_empty() {
        return Ok(());
    }
    Err(Status::invalid(&target.resource.kind, object::name(object), &causes))
}

/// Removes identical owner references, and returns a warning if there were any.
pub(super) fn dedupe_owners(object: &mut Value) -> Option<String> {
    let owners = object.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut);
    let owners = owners.filter(|owners| owners.len() > 1)?;
    let mut seen = BTreeSet::new();
    let mut duplicates = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.to_string());
        if !is_new {
            duplicates.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        }
        is_new
    });
    (!duplicates.is_empty()).then(|| {
        format!(
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in 1.20+, and may reject such \
             requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            duplicates.join(", ")
        )
    })
}
