//! Admission plugin for DeviceClasses, ResourceClaims and ResourceClaimTemplates. It compiles new CEL selectors, and allows `adminAccess`,
//! which reaches devices that other pods use, only in namespaces that an administrator has labelled.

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
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let applies = [DEVICE_CLASSES, RESOURCE_CLAIMS, RESOURCE_CLAIM_TEMPLATES]
                .contains(review.resource.stored_as());
            if !applies || review.operation == Operation::Delete {
                return Ok(());
            }
            let mut causes = admin_access(&review, object);
            let selectors = added(object, review.old, "expression");
            if !selectors.is_empty() {
                let texts: Vec<String> = selectors
                    .iter()
                    .map(|(_, it)| it.as_str().unwrap_or_default().to_owned())
                    .collect();
                let errors = review
                    .pipeline
                    .outside()
                    .expressions
                    .check_typed(&texts, &["device"], &["bool"])
                    .await;
                for ((field, text), error) in
                    selectors.into_iter().zip(errors.map_err(Status::internal)?)
                {
                    let message = error.map(|why| format!("Invalid value: {text}: {why}"));
                    causes.extend(message.map(|message| Cause {
                        reason: CauseReason::Invalid,
                        field,
                        message,
                    }));
                }
            }
            if causes.is_empty() {
                return Ok(());
            }
            Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
        })
    }
}

fn admin_access(review: &AdmissionRequest<'_>, object: &Value) -> Vec<Cause> {
    let is_allowed = || {
        let namespace = lookup(review.state)(&ObjectKey::new(NAMESPACES, "", review.namespace));
        namespace.is_some_and(|it| object::label(&it, ADMIN_ACCESS) == Some("true"))
    };
    let forbidden = |(field, _)| Cause {
        reason: CauseReason::Forbidden,
        field,
        message: format!(
            "Forbidden: admin access to devices requires the `{ADMIN_ACCESS}: true` label on the containing namespace"
        ),
    };
    added(object, review.old, "adminAccess")
        .into_iter()
        .filter(|(_, it)| **it == true && !is_allowed())
        .map(forbidden)
        .collect()
}

/// Returns the path and value of each field of this name that the request adds or changes.
fn added<'a>(object: &'a Value, old: Option<&Value>, name: &str) -> Vec<(String, &'a Value)> {
    let mut found = Vec::new();
    collect((object, old.unwrap_or(&Value::Null)), "", name, &mut found);
    found
}

fn collect<'a>(
    (new, old): (&'a Value, &Value),
    path: &str,
    name: &str,
    found: &mut Vec<(String, &'a Value)>,
) {
    for (index, item) in new.as_array().into_iter().flatten().enumerate() {
        collect((item, &old[index]), &format!("{path}[{index}]"), name, found);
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
            found.push((path, value));
        } else {
            collect((value, &old[field]), &path, name, found);
        }
    }
}
