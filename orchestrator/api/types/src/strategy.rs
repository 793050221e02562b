//! What the server itself sets or keeps when an object is made or changed, before validation.
//!
//! The main path of an object writes its spec, `/status` its status; the other half is always the stored one.
//! `metadata.generation` counts the changes that someone has to act upon. What is particular to a kind is in its rules.

use serde_json::{Map, Value};

use crate::object::{self, at, map_of, metadata_mut};
use crate::resource::ResourceDefinition;
use crate::schema::without_zeros;

/// Brings a new object into its first state: no status but the initial one, generation 1.
pub fn prepare_create(definition: &ResourceDefinition, object: &mut Value) {
    let first = definition.counts_generations.then(|| 1.into());
    object::set_metadata(object, "generation", first);
    definition.rules.prepare_create(object);
}

/// Combines a changed object with the stored one: on the main path (`None`) the status is kept, on `Some("status")` all but
/// the status. What other parts say is known by the rules of the kind.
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
            definition.rules.prepare_part(part, new, old);
        }
    }
}

fn update_main(definition: &ResourceDefinition, new: &mut Value, old: &Value) {
    if definition.has_status() {
        keep(map_of(new), old, "status");
    }
    definition.rules.prepare_update(new, old);
    let generation = if definition.counts_generations {
        let said = |object| without_zeros(&definition.forms[0].kind.schema, object);
        let (wanted, before) = (said(new), said(old));
        if wanted["spec"] == before["spec"] {
            // Who writes an object back as it was has not changed it.
            keep(map_of(new), old, "spec");
        }
        let more = i64::from(definition.rules.needs_action(&wanted, &before));
        Some(object::generation(old).max(1).saturating_add(more).into())
    } else {
        Some(at(old, &["metadata", "generation"]).clone()).filter(|value| !value.is_null())
    };
    object::set_metadata(new, "generation", generation);
}

/// All of the stored object but the status, what a client notes in annotations, and these fields of the metadata.
fn update_status(new: &mut Value, old: &Value, more: &[&str]) {
    let map = map_of(new);
    let metadata = map.remove("metadata").unwrap_or_default();
    map.retain(|field, _| field == "status" || old.get(field).is_some());
    for (field, value) in old.as_object().into_iter().flatten() {
        // Most clients send the rest as it is, and to see that costs less than a copy.
        if field != "status" && map.get(field) != Some(value) {
            map.insert(field.clone(), value.clone());
        }
    }
    for field in ["annotations", "managedFields", "resourceVersion"].iter().chain(more) {
        keep(metadata_mut(new), &metadata, field);
    }
}

/// Makes a field what it is in another object, or takes it away if it is not there.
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
