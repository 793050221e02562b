//! Validation ratcheting: rules that an earlier release did not enforce must not strand the objects that it stored.
//!
//! Such an object can still be updated, scaled and finalized, and its controller can still create objects from its template.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Cause, Report};
use crate::object;
use crate::resource::ResourceDefinition;

/// The API versions of the built-in kinds that have templates.
const WORKLOAD_VERSIONS: [&str; 3] = ["v1", "apps/v1", "batch/v1"];

/// The validation errors of a new object. Ratcheted rules apply to a workload's template, but not again to the objects created from it.
pub(super) fn on_create(report: Report, object: &Value) -> Vec<Cause> {
    let (mut causes, ratcheted) = report.into_parts();
    let controller = object::controller_of(object);
    if !controller.is_some_and(|owner| WORKLOAD_VERSIONS.contains(&owner.api_version)) {
        causes.extend(ratcheted);
    }
    causes
}

/// The validation errors of an update, except ratcheted ones that the stored object also has.
pub(super) fn on_update(
    report: Report,
    definition: &ResourceDefinition,
    old: &Value,
) -> Vec<Cause> {
    let (mut causes, ratcheted) = report.into_parts();
    if !ratcheted.is_empty() {
        let mut stored = Report::default();
        definition.rules.validate(&mut stored, old, Some(old));
        let stored: BTreeSet<_> = stored.into_parts().1.iter().map(key).collect();
        causes.extend(ratcheted.into_iter().filter(|cause| !stored.contains(&key(cause))));
    }
    causes
}

/// Leaves out list indexes, which change when an item is inserted.
fn key(cause: &Cause) -> (String, String) {
    (cause.field.replace(|it: char| it.is_ascii_digit(), ""), cause.message.clone())
}
