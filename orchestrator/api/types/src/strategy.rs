//! Create and update strategy: the fields that the server sets or preserves before validation (the counterpart of
//! PrepareForCreate and PrepareForUpdate).
//!
//! The main resource writes the spec and `/status` writes the status; each preserves the other. `metadata.generation`
//! counts changes to the desired state. Kind-specific behavior is in the kind's rules.

use serde_json::{Map, Value};

use crate::object::{self, at, ensure_map, metadata_mut};
use crate::resource::ResourceDefinition;
use crate::schema::without_zeros;

/// Prepares a new object with its initial status and generation 1.
pub fn prepare_create(definition: &ResourceDefinition, object: &mut Value) {
    if definition.has_generation {
        object::set_metadata(object, "generation", Some(1.into()));
    }
    definition.rules.prepare_create(object);
}

/// Merges an update with the stored object. The main resource (`None`) preserves the status, and `Some("status")`
/// preserves everything else. The kind's rules handle other subresources.
pub fn prepare_update(
    definition: &ResourceDefinition,
    new: &mut Value,
    old: &Value,
    subresource: Option<&str>,
) {
    match subresource {
        None => update_main(definition, new, old),
        Some(part) => {
            if part == "status" {
                update_status(new, old, definition.rules.metadata_of_status());
            }
            definition.rules.prepare_subresource(part, new, old);
        }
    }
}

/// Prepares an update of the main resource: keeps the stored status, and increments the generation if the desired state
/// changes.
fn update_main(definition: &ResourceDefinition, new: &mut Value, old: &Value) {
    if definition.has_status() {
        keep(ensure_map(new), old, "status");
    }
    definition.rules.prepare_update(new, old);
    let generation = if definition.has_generation {
        let normalized = |object| without_zeros(&definition.versions[0].kind.schema, object);
        let new_normalized = normalized(new);
        let old_normalized = normalized(old);
        if new_normalized["spec"] == old_normalized["spec"] {
            // Writing back a semantically equal spec is not a change.
            keep(ensure_map(new), old, "spec");
        }
        let increment =
            i64::from(definition.rules.changes_generation(&new_normalized, &old_normalized));
        Some(object::generation(old).max(1).saturating_add(increment).into())
    } else {
        Some(at(old, &["metadata", "generation"]).clone()).filter(|value| !value.is_null())
    };
    object::set_metadata(new, "generation", generation);
}

/// Restores everything from the stored object except the status and the metadata fields in `mutable_metadata`.
fn update_status(new: &mut Value, old: &Value, mutable_metadata: &[&str]) {
    let map = ensure_map(new);
    let metadata = map.remove("metadata").unwrap_or_default();
    map.retain(|field, _| field == "status" || old.get(field).is_some());
    for (field, value) in old.as_object().into_iter().flatten() {
        // Most clients send the other fields unchanged, and comparing is cheaper than copying.
        if field != "status" && map.get(field) != Some(value) {
            map.insert(field.clone(), value.clone());
        }
    }
    for field in ["managedFields", "resourceVersion"].iter().chain(mutable_metadata) {
        keep(metadata_mut(new), &metadata, field);
    }
}

/// Copies a field from `other`, or removes it if `other` lacks it.
pub(crate) fn keep(map: &mut Map<String, Value>, other: &Value, field: &str) {
    match other.get(field) {
        Some(value) => {
            map.insert(field.to_owned(), value.clone());
        }
        None => {
            map.remove(field);
        }
    }
}

#[cfg(test)]
mod tests;
