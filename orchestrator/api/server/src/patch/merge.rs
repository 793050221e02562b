//! Structured merge and pruning for server-side apply.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::Kind;
use podium_types::schema::{Cursor, Granularity};
use serde_json::Value;

use super::field_set::serialize::UNOWNED_METADATA;
use super::field_set::{FieldSet, path_element};

/// Why an admission policy's ApplyConfiguration cannot be merged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MergeError {
    #[error("may not mutate atomic arrays, maps or structs: {path}")]
    ReplacesAtomic { path: String },
    #[error(transparent)]
    Duplicate(#[from] DuplicateKey),
}

/// A non-atomic list has two items with the same key.
#[derive(Debug, thiserror::Error)]
#[error("{path}: duplicate entries for key {key}")]
pub(crate) struct DuplicateKey {
    path: String,
    key: String,
}

/// Merges an applied value into a live one. Structs, maps and non-atomic lists are merged; everything else is replaced.
/// `cursor` is the position of both values in the schema.
pub(super) fn merge(cursor: Cursor<'_>, live: &Value, applied: &Value) -> Value {
    match (cursor.parts(), live, applied) {
        (
            granularity @ (Granularity::Fields | Granularity::Entries | Granularity::Any),
            Value::Object(live),
            Value::Object(applied),
        ) => {
            let mut merged = live.clone();
            for (name, applied) in applied {
                let child_cursor =
                    if granularity == Granularity::Any { Some(cursor) } else { cursor.field(name) };
                let value = match (child_cursor, live.get(name)) {
                    (Some(cursor), Some(live)) => merge(cursor, live, applied),
                    // A null for a field that a built-in struct does not have yet adds nothing.
                    (_, None)
                        if applied.is_null()
                            && granularity == Granularity::Fields
                            && !cursor.is_custom() =>
                    {
                        continue;
                    }
                    _ => applied.clone(),
                };
                merged.insert(name.clone(), value);
            }
            Value::Object(merged)
        }
        // A null does not remove the fields and items of other managers.
        (granularity, _, Value::Null)
            if !cursor.is_custom()
                && !matches!(granularity, Granularity::Atomic | Granularity::Any) =>
        {
            live.clone()
        }
        (Granularity::Values, Value::Array(live), Value::Array(applied)) => {
            Value::Array(merge_lists(live, applied, path_element::value, |_, applied| {
                applied.clone()
            }))
        }
        (Granularity::Items(keys), Value::Array(live), Value::Array(applied)) => {
            let merge_item = |live: &Value, applied: &Value| match cursor.item() {
                Some(cursor) => merge(cursor, live, applied),
                None => applied.clone(),
            };
            Value::Array(merge_lists(
                live,
                applied,
                |item| path_element::item(keys, item),
                merge_item,
            ))
        }
        _ => applied.clone(),
    }
}

/// Copies the null fields of a raw configuration, which decoding drops, into the decoded one. Skips the fields in
/// `except`. Those cannot be owned: the merge keys of a list item, and the metadata that identifies the object or that
/// the server sets.
pub(crate) fn restore_nulls(cursor: Cursor<'_>, decoded: &mut Value, raw: &Value, except: &[&str]) {
    match (cursor.parts(), decoded, raw) {
        (Granularity::Fields, Value::Object(decoded), Value::Object(raw)) => {
            for (name, raw) in raw.iter().filter(|(name, _)| !except.contains(&name.as_str())) {
                if raw.is_null() {
                    decoded.entry(name).or_insert(Value::Null);
                } else if let Some((cursor, value)) = cursor.field(name).zip(decoded.get_mut(name))
                {
                    let except = if name == "metadata" { &UNOWNED_METADATA[..] } else { &[] };
                    restore_nulls(cursor, value, raw, except);
                }
            }
        }
        (Granularity::Items(keys), Value::Array(decoded), Value::Array(raw)) => {
            let Some(cursor) = cursor.item() else { return };
            let keys: Vec<&str> = keys.iter().map(|key| &*key.name).collect();
            for (item, raw) in decoded.iter_mut().zip(raw) {
                restore_nulls(cursor, item, raw, &keys);
            }
        }
        _ => {}
    }
}

/// Merges an admission policy's ApplyConfiguration into an object. It may not replace atomic lists or maps, because a
/// policy knows too little about the object.
pub(crate) fn merge_policy_configuration(
    kind: &Kind,
    live: &Value,
    applied: &Value,
) -> Result<Value, MergeError> {
    let root = Cursor::root(&kind.schema);
    if let Some(path) = find_replaced(root, live, applied) {
        return Err(MergeError::ReplacesAtomic { path });
    }
    match find_duplicate_key(kind, applied) {
        Some(error) => Err(error.into()),
        None => Ok(merge(root, live, applied)),
    }
}

/// Returns the path of an atomic list or map that `applied` would replace with a different value. The path is relative
/// to `cursor`, so it is empty if `live` is that list or map.
fn find_replaced(cursor: Cursor<'_>, live: &Value, applied: &Value) -> Option<String> {
    match (cursor.parts(), live, applied) {
        (
            granularity @ (Granularity::Fields | Granularity::Entries | Granularity::Any),
            _,
            Value::Object(applied),
        ) => applied.iter().find_map(|(name, applied)| {
            let child =
                if granularity == Granularity::Any { cursor } else { cursor.field(name)? };
            Some(format!(".{name}{}", find_replaced(child, live.get(name)?, applied)?))
        }),
        (Granularity::Items(keys), Value::Array(live), Value::Array(applied)) => {
            let live: BTreeMap<_, _> =
                live.iter().map(|item| (path_element::item(keys, item), item)).collect();
            applied.iter().find_map(|applied| {
                let element = path_element::item(keys, applied);
                let child = find_replaced(cursor.item()?, live.get(&element)?, applied)?;
                Some(format!("{}{child}", path_element::display(&element)))
            })
        }
        (Granularity::Values, ..) => None,
        _ => ((live.is_array() || live.is_object()) && live != applied).then(String::new),
    }
}

/// Merges an applied list into a live one. Applied items keep their order. An item that is only in the live list stays
/// before the next item that is in both.
fn merge_lists(
    live: &[Value],
    applied: &[Value],
    key_of: impl Fn(&Value) -> String,
    merge_item: impl Fn(&Value, &Value) -> Value,
) -> Vec<Value> {
    let applied_keys: Vec<String> = applied.iter().map(&key_of).collect();
    let mut live_index_by_key = BTreeMap::new();
    for (live_index, item) in live.iter().enumerate() {
        live_index_by_key.entry(key_of(item)).or_insert(live_index);
    }
    let applied_key_set: BTreeSet<&String> = applied_keys.iter().collect();
    // For each applied item, the live index of the first shared item at or after it.
    let mut next_shared = vec![live.len(); applied.len() + 1];
    for (index, key) in applied_keys.iter().enumerate().rev() {
        next_shared[index] = live_index_by_key.get(key).copied().unwrap_or(next_shared[index + 1]);
    }
    let mut live_only = live
        .iter()
        .enumerate()
        .filter(|(_, item)| !applied_key_set.contains(&key_of(item)))
        .peekable();
    let mut merged = Vec::with_capacity(live.len() + applied.len());
    for (index, item) in applied.iter().enumerate() {
        while let Some((_, live_item)) =
            live_only.next_if(|(live_index, _)| *live_index < next_shared[index])
        {
            merged.push(live_item.clone());
        }
        merged.push(match live_index_by_key.get(&applied_keys[index]) {
            Some(live_index) => merge_item(&live[*live_index], item),
            None => item.clone(),
        });
    }
    merged.extend(live_only.map(|(_, live_item)| live_item.clone()));
    merged
}

/// Removes fields that are in `previous` but not in `owned`, and containers that become empty. Owning a field keeps its
/// parent struct. A list item is removed entirely unless the item itself is owned. `previous` has the fields that the
/// manager last applied, and `owned` those that any manager still owns.
pub(super) fn prune(cursor: Cursor<'_>, value: &mut Value, previous: &FieldSet, owned: &FieldSet) {
    let granularity = cursor.parts();
    match (granularity, value) {
        (Granularity::Fields | Granularity::Entries | Granularity::Any, Value::Object(map)) => {
            let is_struct = granularity == Granularity::Fields;
            map.retain(|name, value| {
                let element = path_element::field(name);
                let previous = previous.child(&element);
                let owned = owned.child(&element);
                let is_in = |set: &FieldSet| set.is_member() || is_struct && !set.is_empty();
                let child_cursor =
                    if granularity == Granularity::Any { Some(cursor) } else { cursor.field(name) };
                let is_released = is_in(previous) && !is_in(owned);
                !is_released && prune_child(child_cursor, value, previous, owned)
            });
        }
        (Granularity::Values, Value::Array(items)) => items.retain(|value| {
            let element = path_element::value(value);
            let is_released =
                previous.child(&element).is_member() && !owned.child(&element).is_member();
            !is_released
        }),
        (Granularity::Items(keys), Value::Array(items)) => items.retain_mut(|item| {
            let element = path_element::item(keys, item);
            let previous = previous.child(&element);
            let owned = owned.child(&element);
            let is_released = previous.is_member() && !owned.is_member();
            !is_released && prune_child(cursor.item(), item, previous, owned)
        }),
        _ => {}
    }
}

/// Prunes a value like [`prune`], and returns whether to keep it: false only if pruning has emptied it.
fn prune_child(
    cursor: Option<Cursor<'_>>,
    value: &mut Value,
    previous: &FieldSet,
    owned: &FieldSet,
) -> bool {
    let Some(cursor) = cursor else { return true };
    if previous.is_empty() {
        return true;
    }
    let is_empty = |value: &Value| match value {
        Value::Object(map) => map.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    };
    let was_empty = is_empty(value);
    prune(cursor, value, previous, owned);
    was_empty || !is_empty(value)
}

/// Reports duplicate keys in a non-atomic list, which would make ownership ambiguous.
pub(crate) fn find_duplicate_key(kind: &Kind, applied: &Value) -> Option<DuplicateKey> {
    find_duplicate(Cursor::root(&kind.schema), applied, "")
}

/// Searches `value`, which is at `path`, for a non-atomic list with two items of the same key.
fn find_duplicate(cursor: Cursor<'_>, value: &Value, path: &str) -> Option<DuplicateKey> {
    let granularity = cursor.parts();
    let items = match value {
        Value::Object(map) if !matches!(granularity, Granularity::Atomic | Granularity::Any) => {
            return map.iter().find_map(|(name, value)| {
                find_duplicate(cursor.field(name)?, value, &format!("{path}.{name}"))
            });
        }
        Value::Array(items) => items,
        _ => return None,
    };
    let mut seen = BTreeSet::new();
    items.iter().find_map(|item| {
        let element = match granularity {
            Granularity::Values => path_element::value(item),
            Granularity::Items(keys) => path_element::item(keys, item),
            _ => return None,
        };
        let shown = path_element::display(&element);
        if !seen.insert(element) {
            return Some(DuplicateKey { path: path.to_owned(), key: shown });
        }
        find_duplicate(cursor.item()?, item, &format!("{path}{shown}"))
    })
}
