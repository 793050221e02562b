//! Admission plugin for DeviceClasses, ResourceClaims and ResourceClaimTemplates. It compiles new CEL selectors, and
//! allows `adminAccess`, which reaches devices that other pods use, only in namespaces that an administrator has
//! labelled.

use futures::future::BoxFuture;
use podium_types::ObjectKey;
use podium_types::kind::resources::{
    DEVICE_CLASSES, NAMESPACES, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS,
};
use podium_types::object;
use podium_types::validation::{Cause, CauseReason};
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;
use crate::stored_objects::lookup;

const ADMIN_ACCESS: &str = "resource.kubernetes.io/admin-access";

#[derive(Debug)]
pub struct DeviceRequests;

impl ValidatingPlugin for DeviceRequests {
    /// Rejects unauthorized `adminAccess`, and CEL selectors that do not compile, in DeviceClasses and resource claims.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let applies = [DEVICE_CLASSES, RESOURCE_CLAIMS, RESOURCE_CLAIM_TEMPLATES]
                .contains(review.resource.storage_resource());
            if !applies || review.operation == Operation::Delete {
                return Ok(());
            }
            let mut causes = check_admin_access(&review, object);
            causes.extend(check_selectors(&review, object).await?);
            if causes.is_empty() {
                return Ok(());
            }
            Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
        })
    }
}

/// Returns the compile errors of the CEL selectors that the request adds or changes.
async fn check_selectors(
    review: &AdmissionRequest<'_>,
    object: &Value,
) -> Result<Vec<Cause>, Status> {
    let selectors = find_changed_fields(object, review.old, "expression");
    if selectors.is_empty() {
        return Ok(Vec::new());
    }
    let texts: Vec<String> =
        selectors.iter().map(|(_, text)| text.as_str().unwrap_or_default().to_owned()).collect();
    let engine = &review.pipeline.external().expressions;
    let errors =
        engine.check_typed(&texts, &["device"], &["bool"]).await.map_err(Status::internal)?;
    let mut causes = Vec::new();
    for ((field, text), error) in selectors.into_iter().zip(errors) {
        if let Some(error) = error {
            let message = format!("Invalid value: {text}: {error}");
            causes.push(Cause { reason: CauseReason::Invalid, field, message });
        }
    }
    Ok(causes)
}

/// Rejects each `adminAccess: true` that the request adds, unless the namespace has the label that allows it.
fn check_admin_access(review: &AdmissionRequest<'_>, object: &Value) -> Vec<Cause> {
    let is_allowed = || {
        let namespace = lookup(review.state)(&ObjectKey::new(NAMESPACES, "", review.namespace));
        namespace.is_some_and(|namespace| object::label(&namespace, ADMIN_ACCESS) == Some("true"))
    };
    let mut causes = Vec::new();
    for (field, value) in find_changed_fields(object, review.old, "adminAccess") {
        if *value == true && !is_allowed() {
            let message = format!(
                "Forbidden: admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
            );
            causes.push(Cause { reason: CauseReason::Forbidden, field, message });
        }
    }
    causes
}

/// Returns the path and value of each field of this name that the request adds or changes.
fn find_changed_fields<'a>(
    object: &'a Value,
    old: Option<&Value>,
    name: &str,
) -> Vec<(String, &'a Value)> {
    let mut changed = Vec::new();
    collect_changed((object, old.unwrap_or(&Value::Null)), "", name, &mut changed);
    changed
}

/// Walks `new`, which is at `path`, and adds each field called `name` that differs from `old` to `changed`.
fn collect_changed<'a>(
    (new, old): (&'a Value, &Value),
    path: &str,
    name: &str,
    changed: &mut Vec<(String, &'a Value)>,
) {
    for (index, item) in new.as_array().into_iter().flatten().enumerate() {
        collect_changed((item, &old[index]), &format!("{path}[{index}]"), name, changed);
    }
    for (field, value) in new.as_object().into_iter().flatten() {
        // Users choose the keys below these fields.
        let is_free_form = ["metadata", "opaque", "data", "capacity", "consumedCapacity"]
            .contains(&field.as_str());
        if is_free_form || *value == old[field] {
            continue;
        }
        let path = if path.is_empty() { field.clone() } else { format!("{path}.{field}") };
        if field == name {
            changed.push((path, value));
        } else {
            collect_changed((value, &old[field]), &path, name, changed);
        }
    }
}
