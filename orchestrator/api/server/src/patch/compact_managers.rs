//! Compact storage form of `metadata.managedFields`.
//!
//! Full entries would make each object about 50% larger in the memory of every control-plane machine. Most objects
//! (pods, ReplicaSets, EndpointSlices, write-once objects) have just one field manager for the object and one for its
//! status. For a manager that owns a whole subresource, only its name is stored, and its field set is computed on read.
//! The rest of the entry is implied: the operation is Update, the API version is the storage version, and the time is
//! omitted if it equals the creation time.
//!
//! An object's entries are either all compact or all full.

use std::borrow::Cow;
use std::fmt::Write as _;

use podium_types::resource::ResourceDefinition;
use podium_types::{Kind, object};
use serde::Deserialize;
use serde_json::{Value, json};

use super::field_set::FieldSet;
use super::field_set::serialize::{ManagerOperation, SerializedFields, serialize_field_sets};
use super::managers::{Entry, FieldManager, Managers};

/// Prefix that identifies serialized `managedFields` in compact form. Full entries start with their API version
/// instead.
pub(crate) const COMPACT_PREFIX: &[u8] = br#"[{"manager":"#;

const STATUS: &str = "status";

/// A `managedFields` entry in compact form: it lists no fields, and its manager owns all fields of its subresource.
#[derive(Deserialize)]
struct CompactEntry<'a> {
    #[serde(borrow)]
    manager: Cow<'a, str>,
    #[serde(borrow, default)]
    subresource: Cow<'a, str>,
    #[serde(borrow, default)]
    time: Cow<'a, str>,
}

/// Returns the compact `managedFields` of an object with a single manager.
#[must_use]
pub(crate) fn made_by(manager: &str) -> Value {
    json!([{"manager": manager}])
}

/// Returns true if `managedFields` is in compact form, without field lists.
fn is_compact(entries: &Value) -> bool {
    entries
        .get(0)
        .is_some_and(|entry| entry.get("manager").is_some() && entry.get("operation").is_none())
}

/// Updates compact `managedFields` without comparing objects, if the writer already owns the subresource or is its
/// first owner. This covers the cluster's own writes. Returns `None` if a full comparison is needed. `author.part` is
/// the subresource, which is empty for the object itself.
pub(crate) fn update_in_place(
    entries: &Value,
    author: &FieldManager<'_>,
    has_changed: impl FnOnce() -> bool,
) -> Option<Value> {
    if !is_compact(entries) || !matches!(author.part, "" | STATUS) {
        return None;
    }
    let mut list = entries.as_array()?.clone();
    let is_same_subresource =
        |entry: &Value| entry["subresource"].as_str().unwrap_or_default() == author.part;
    match list.iter_mut().find(|entry| is_same_subresource(entry)) {
        Some(entry) if entry["manager"] != author.name => return None,
        Some(entry) => {
            if has_changed() {
                entry["time"] = json!(author.time);
            }
        }
        None if author.part.is_empty() => return None,
        None => {
            list.push(json!({"manager": author.name, "subresource": STATUS, "time": author.time}));
        }
    }
    Some(list.into())
}

/// Returns the field managers of a stored object. A compact entry lists no fields, and is expanded to all fields of its
/// subresource.
#[must_use]
pub fn managers_of(definition: &ResourceDefinition, object: &Value) -> Managers {
    let kind = &definition.versions[0].kind;
    let has_status_subresource = definition.has_status();
    let entries = object::at(object, &["metadata", "managedFields"]);
    if !is_compact(entries) {
        return Managers::read(kind.api_version(), entries).unwrap_or_default();
    }
    let field_sets =
        serialize_field_sets(kind, has_status_subresource, ManagerOperation::Written, object)
            .unwrap_or_default();
    let created = object::str_at(object, &["metadata", "creationTimestamp"]).unwrap_or_default();
    let mut expanded = Vec::new();
    for entry in entries.as_array().into_iter().flatten() {
        let Ok(CompactEntry { manager, subresource, time }) = CompactEntry::deserialize(entry)
        else {
            continue;
        };
        let time = if time.is_empty() { created } else { &*time };
        let author = FieldManager { name: &manager, part: &subresource, time };
        let fields = FieldSet::from_generated(select_field_set(&field_sets, &subresource));
        if !fields.is_empty() {
            expanded.push(Entry::new(&author, false, fields));
        }
    }
    Managers(expanded)
}

/// Returns the `metadata.managedFields` to store, in compact form if that loses no information. The compact form lists
/// no fields, so it requires that the object and its status each have at most one manager, which owns all their fields
/// through updates. `part` is the subresource.
#[must_use]
pub(crate) fn to_stored(
    definition: &ResourceDefinition,
    managers: &Managers,
    object: &Value,
) -> Option<Value> {
    let kind = &definition.versions[0].kind;
    let has_status_subresource = definition.has_status();
    let full_form = || managers.to_json(kind.api_version());
    let is_unshared =
        |part: &str| managers.0.iter().filter(|entry| entry.part == part).count() <= 1;
    let is_compactable = |entry: &Entry| {
        !entry.applies && (entry.part.is_empty() || has_status_subresource && entry.part == STATUS)
    };
    if managers.is_empty()
        || !managers.0.iter().all(is_compactable)
        || !is_unshared("")
        || !is_unshared(STATUS)
    {
        return full_form();
    }
    let Ok(field_sets) =
        serialize_field_sets(kind, has_status_subresource, ManagerOperation::Written, object)
    else {
        return full_form();
    };
    let owns_whole_subresource = |entry: &Entry| {
        FieldSet::from_generated(select_field_set(&field_sets, &entry.part)) == entry.fields
    };
    if !managers.0.iter().all(owns_whole_subresource) {
        return full_form();
    }
    let created = object::str_at(object, &["metadata", "creationTimestamp"]).unwrap_or_default();
    let mut entries: Vec<&Entry> = managers.0.iter().collect();
    entries.sort_by_key(|entry| &entry.part);
    Some(entries.into_iter().map(|entry| to_compact_json(entry, created)).collect())
}

/// Serializes an entry in compact form. Its time is omitted if it is `created`, the object's creation time.
fn to_compact_json(entry: &Entry, created: &str) -> Value {
    let mut compact = json!({"manager": entry.manager});
    if !entry.part.is_empty() {
        compact["subresource"] = json!(entry.part);
    }
    if entry.time != created {
        compact["time"] = json!(entry.time);
    }
    compact
}

/// Returns the `managedFields` to store for a new object. `requested` is the submitted object and `object` the server's
/// result. If the author owns every field of the result, only its name is stored.
#[must_use]
pub(crate) fn stored_for_new(
    definition: &ResourceDefinition,
    author: &FieldManager<'_>,
    requested: &Value,
    object: &Value,
) -> Option<Value> {
    let kind = &definition.versions[0].kind;
    let has_status_subresource = definition.has_status();
    let main_fields = |object: &Value| {
        serialize_field_sets(kind, has_status_subresource, ManagerOperation::Written, object)
            .unwrap_or_default()
            .main
    };
    let fields = main_fields(requested);
    if fields == "{}" {
        return None;
    }
    if fields == main_fields(object) {
        return Some(made_by(author.name));
    }
    let entry = Entry::new(author, false, FieldSet::from_generated(&fields));
    Managers(vec![entry]).to_json(kind.api_version())
}

/// Expands compact entries to full JSON for the serialized object in `bytes`.
pub(crate) fn expand_to_json(
    kind: &Kind,
    has_status_subresource: bool,
    entries: &[u8],
    bytes: &[u8],
    created: &str,
) -> Option<String> {
    let entries: Vec<CompactEntry<'_>> = serde_json::from_slice(entries).ok()?;
    let object = &mut serde_json::Deserializer::from_str(str::from_utf8(bytes).ok()?);
    let field_sets =
        serialize_field_sets(kind, has_status_subresource, ManagerOperation::Written, object)
            .ok()?;
    let mut text = String::with_capacity(field_sets.main.len() + field_sets.status.len() + 384);
    text.push('[');
    for CompactEntry { manager, subresource, time } in &entries {
        let fields = select_field_set(&field_sets, subresource);
        if fields == "{}" {
            continue;
        }
        if text.len() > 1 {
            text.push(',');
        }
        let version = kind.api_version();
        let manager = Value::from(&**manager);
        let time = if time.is_empty() { created } else { &**time };
        let part = if subresource.is_empty() { "" } else { r#","subresource":"status""# };
        write!(text,
            r#"{{"apiVersion":"{version}","fieldsType":"FieldsV1","fieldsV1":{fields},"manager":{manager},"operation":"Update"{part}"#
        ).ok()?;
        // An object has no creation time during its admission, and Go clients cannot decode an empty time.
        if !time.is_empty() {
            write!(text, r#","time":"{time}""#).ok()?;
        }
        text.push('}');
    }
    text.push(']');
    Some(text)
}

fn select_field_set<'t>(field_sets: &'t SerializedFields, part: &str) -> &'t str {
    if part == STATUS { &field_sets.status } else { &field_sets.main }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_of_an_object_in_admission_has_no_time() {
        let kind = Kind::built_in("", "v1", "ConfigMap");
        for (created, expected) in
            [("", None), ("2027-01-01T00:00:00Z", Some("2027-01-01T00:00:00Z"))]
        {
            let text = expand_to_json(
                &kind,
                false,
                br#"[{"manager":"m"}]"#,
                br#"{"data":{"a":"b"}}"#,
                created,
            );
            let entries: Value = serde_json::from_str(&text.unwrap()).unwrap();
            assert_eq!(entries[0].get("time").and_then(Value::as_str), expected);
        }
    }
}
