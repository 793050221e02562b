//! Priority admission plugin. Sets a pod's priority from its PriorityClass or from the global default.

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use super::{AdmissionRequest, MutatingPlugin, Operation, ValidatingPlugin};
use crate::status::Status;

/// Resolves pod priority, and rejects a second default PriorityClass.
#[derive(Debug)]
pub struct Priority;

impl MutatingPlugin for Priority {
    /// Sets a new pod's priority and preemption policy from its PriorityClass, and rejects conflicting values.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        pod: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if !review.creates(&resources::PODS) {
                return Ok(());
            }
            let class_name =
                object::str_at(pod, &["spec", "priorityClassName"]).unwrap_or_default();
            let class = match class_name {
                "" => default_class(review.state),
                name => Some(class(name, review.state).ok_or_else(|| {
                    let detail = format!("no PriorityClass with name {name} was found");
                    Status::forbidden(&review.resource.names, object::name(pod), &detail)
                })?),
            };
            let class = class.unwrap_or_default();
            let priority = object::i64_at(&class, &["value"]).unwrap_or_default();
            let policy =
                object::str_at(&class, &["preemptionPolicy"]).unwrap_or("PreemptLowerPriority");
            for (field, value) in
                [("priority", json!(priority)), ("preemptionPolicy", json!(policy))]
            {
                let specified = &pod["spec"][field];
                // A stored template may have other values, and must still yield pods.
                if !specified.is_null() && *specified != value && !review.user.is_cluster() {
                    let detail = format!(
                        "spec.{field} is {specified}, but the pod's PriorityClass sets {value}"
                    );
                    return Err(Status::forbidden(
                        &review.resource.names,
                        object::name(pod),
                        &detail,
                    ));
                }
                pod["spec"][field] = value;
            }
            if let Some(name) = object::str_at(&class, &["metadata", "name"]) {
                pod["spec"]["priorityClassName"] = json!(name);
            }
            Ok(())
        })
    }
}

impl ValidatingPlugin for Priority {
    /// Rejects a second default PriorityClass.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let is_class = *review.resource.storage_resource() == resources::PRIORITY_CLASSES;
            let is_default = object::bool_at(object, &["globalDefault"]);
            if !is_class || !is_default || review.operation == Operation::Delete {
                return Ok(());
            }
            let current_default = default_class(review.state);
            let name = current_default.as_ref().map_or("", object::name);
            if name.is_empty() || name == object::name(object) {
                return Ok(());
            }
            let detail = format!(
                "PriorityClass {name} is already marked as default. Only one default can exist"
            );
            Err(Status::forbidden(&review.resource.names, object::name(object), &detail))
        })
    }
}

fn class(name: &str, state: &View) -> Option<Value> {
    let key = ObjectKey::new(resources::PRIORITY_CLASSES, "", name);
    serde_json::from_slice(&state.get(&key.storage_key())?.value).ok()
}

/// Returns the `globalDefault` class. If concurrent writes marked several, the lowest priority wins.
fn default_class(state: &View) -> Option<Value> {
    let prefix = ObjectKey::prefix(&resources::PRIORITY_CLASSES, None);
    let classes = state
        .range(&prefix)
        .filter(|record| memchr::memmem::find(&record.value, b"globalDefault").is_some())
        .filter_map(|record| serde_json::from_slice::<Value>(&record.value).ok());
    let defaults = classes.filter(|class| object::bool_at(class, &["globalDefault"]));
    defaults.min_by_key(|class| object::i64_at(class, &["value"]).unwrap_or_default())
}
