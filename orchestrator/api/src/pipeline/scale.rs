//! The number of replicas of an object, as an object of its own.

use podium_types::object;
use podium_types::selector::LabelSelector;
use serde_json::{Value, json};

/// The Scale of a stored object with its resourceVersion.
pub(crate) fn of(object: &Value) -> Value {
    let mut metadata =
        json!({"name": object::name(object), "namespace": object::namespace(object)});
    for field in ["uid", "resourceVersion", "creationTimestamp"] {
        let value = object::at(object, &["metadata", field]);
        if !value.is_null() {
            metadata[field] = value.clone();
        }
    }
    let selector = object::at(object, &["spec", "selector"]);
    // That of a ReplicationController is a plain map.
    let is_plain = selector.as_object().is_some_and(|map| map.values().any(Value::is_string));
    let selector = if is_plain {
        Ok(LabelSelector::from_map(selector))
    } else {
        LabelSelector::from_object(selector)
    };
    let selector = selector.map(|selector| selector.to_string()).unwrap_or_default();
    let wanted = object::i64_at(object, &["spec", "replicas"]).unwrap_or_default();
    let present = object::i64_at(object, &["status", "replicas"]).unwrap_or_default();
    json!({
        "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata,
        "spec": {"replicas": wanted}, "status": {"replicas": present, "selector": selector},
    })
}

/// The object with the number of replicas of a Scale.
pub(crate) fn put(stored: &Value, scale: &Value) -> Value {
    let mut object = stored.clone();
    let replicas = object::i64_at(scale, &["spec", "replicas"]).unwrap_or_default();
    object::child_mut(object::map_of(&mut object), "spec")
        .insert("replicas".to_owned(), json!(replicas));
    object
}
