//! The scale subresource. Built-in kinds use `spec.replicas`; CRDs specify the path.

use podium_types::crd::{self, Scale};
use podium_types::object;
use podium_types::resource::ResourceDefinition;
use podium_types::selector::LabelSelector;
use serde_json::{Value, json};

use crate::status::Status;

/// Builds the Scale of a stored object, including the object's resourceVersion.
pub(crate) fn from_object(definition: &ResourceDefinition, object: &Value) -> Value {
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        let value = object::at(object, &["metadata", field]);
        if !value.is_null() {
            metadata[field] = value.clone();
        }
    }
    let (desired, current, selector) = match paths(definition) {
        Some(paths) => (
            Scale::read(object, &paths.spec_replicas_path),
            Scale::read(object, &paths.status_replicas_path),
            Scale::read(object, &paths.selector_path).as_str().unwrap_or_default().to_owned(),
        ),
        None => (&object["spec"]["replicas"], &object["status"]["replicas"], selector(object)),
    };
    let [desired, current] = [desired, current].map(|count| count.as_i64().unwrap_or_default());
    json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata,
        "spec": {"replicas": desired}, "status": {"replicas": current, "selector": selector},
    })
}

/// Returns the Scale for a read. A missing replicas field is an error, not zero.
pub(super) fn read_scale(definition: &ResourceDefinition, object: &Value) -> Result<Value, Status> {
    match paths(definition).map(|paths| &paths.spec_replicas_path) {
        Some(path) if Scale::read(object, path).is_null() => {
            Err(Status::internal(format!("the spec replicas field {path:?} does not exist")))
        }
        _ => Ok(from_object(definition, object)),
    }
}

/// Returns the stored object with its replica count set to that of `scale`.
pub(crate) fn apply_to(definition: &ResourceDefinition, stored: &Value, scale: &Value) -> Value {
    let mut object = stored.clone();
    let replicas = object::i64_at(scale, &["spec", "replicas"]).unwrap_or_default();
    set_replicas(definition, &mut object, replicas.into());
    object
}

/// Converts an applied Scale into an applied configuration of its parent.
pub(super) fn applied_configuration(definition: &ResourceDefinition, scale: &Value) -> Value {
    let mut object = json!({"metadata": scale["metadata"], "spec": {}});
    if let Some(replicas) = object::i64_at(scale, &["spec", "replicas"]) {
        set_replicas(definition, &mut object, replicas.into());
    }
    object
}

fn set_replicas(definition: &ResourceDefinition, object: &mut Value, replicas: Value) {
    if let Some(paths) = paths(definition) {
        paths.set_replicas(object, replicas);
        crd::prune(definition, object);
    } else {
        object::child_mut(object::ensure_map(object), "spec")
            .insert("replicas".to_owned(), replicas);
    }
}

fn paths(definition: &ResourceDefinition) -> Option<&Scale> {
    definition.custom.as_ref()?.scale.as_ref()
}

fn selector(object: &Value) -> String {
    let selector = object::at(object, &["spec", "selector"]);
    // A ReplicationController's selector is a plain map.
    let is_plain = selector.as_object().is_some_and(|map| map.values().any(Value::is_string));
    let selector = if is_plain {
        Ok(LabelSelector::from_map(selector))
    } else {
        LabelSelector::from_object(selector)
    };
    selector.map(|selector| selector.to_string()).unwrap_or_default()
}
