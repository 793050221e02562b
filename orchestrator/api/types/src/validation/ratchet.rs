//! Validation ratcheting: an object that an earlier release accepted must remain updatable after a later release adds a
//! validation rule.
//!
//! An update is allowed to keep any validation error that the stored object already has, so the object can still be
//! changed, scaled and finalized.
//!
//! Controllers copy stored templates into new objects, and nodes may run an earlier release. A new rule that such
//! writes could violate must therefore report its errors to [`Report::ratcheted`], which is enforced only for users'
//! requests.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Cause, Report, check};
use crate::resource::ResourceDefinition;

/// Returns the errors of an update that the stored object does not have.
pub(super) fn new_causes(
    report: Report,
    definition: &ResourceDefinition,
    subresource: Option<&str>,
    old: &Value,
) -> Vec<Cause> {
    let mut causes = report.into_causes();
    if causes.is_empty() {
        return causes;
    }
    // Each error of the stored object excuses one equal error of the update.
    let mut allowed = BTreeMap::<_, usize>::new();
    for cause in stored_causes(definition, subresource, old) {
        *allowed.entry(key(&cause)).or_default() += 1;
    }
    causes.retain(|cause| match allowed.get_mut(&key(cause)) {
        Some(count) if *count > 0 => {
            *count = count.saturating_sub(1);
            false
        }
        _ => true,
    });
    causes
}

fn stored_causes(
    definition: &ResourceDefinition,
    subresource: Option<&str>,
    old: &Value,
) -> Vec<Cause> {
    let (_, mut causes) = check(definition, subresource, old, Some(old)).into_parts();
    // The schema of a custom resource is ratcheted by value, as in Kubernetes.
    if !definition.versions[0].kind.schema.is_custom() {
        // Checking the object as a new one leaves out the rules that forbid an update as such.
        let mut report = check(definition, None, old, None);
        if subresource == Some("status") {
            definition.rules.validate_status(&mut report, old);
        }
        causes.extend(report.into_parts().0);
    }
    causes
}

/// Returns the key by which errors are compared. It omits list indexes, which change when an item is inserted.
fn key(cause: &Cause) -> (String, String) {
    let parts = cause.field.split(['[', ']']).filter(|part| part.parse::<usize>().is_err());
    (parts.collect(), cause.message.clone())
}
