//! Strategic merge patch.
//!
//! Objects are merged field by field, and null deletes a field. Lists are replaced, unless the schema gives them a
//! merge key or makes them sets. A patch may contain these directives:
//!
//! - `$patch: replace | delete | merge`: in an object, replaces, deletes or merges it. In a list item, replaces the
//!   list or deletes the item with that key.
//! - `$deleteFromPrimitiveList/f: [..]`: removes these values from the set `f`.
//! - `$setElementOrder/f: [..]`: sets the order of the list `f`. Unlisted items keep their relative position where
//!   possible.
//! - `$retainKeys: [..]`: deletes the object's unlisted fields.

use std::cmp::Ordering;

use podium_types::Kind;
use podium_types::schema::{Cursor, Strategy};
use serde_json::{Map, Value};

use super::PatchError;

const DIRECTIVE: &str = "$patch";
const RETAIN: &str = "$retainKeys";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
const ORDER: &str = "$setElementOrder/";

/// Applies a strategic merge patch.
///
/// # Errors
/// [`PatchError::Malformed`] for invalid directives.
pub fn apply(kind: &Kind, object: &Value, patch: &Value) -> Result<Value, PatchError> {
    let (Value::Object(object), Value::Object(patch)) = (object, patch) else {
        return Err(malformed("the patch and its target must be JSON objects"));
    };
    Ok(Value::Object(merge_objects(Some(Cursor::root(&kind.schema)), object, patch)?))
}

fn malformed(detail: impl Into<String>) -> PatchError {
    PatchError::Malformed(detail.into())
}

/// Merges a patch into an object, following its `$patch` directive. `cursor` is `None` outside the schema.
fn merge_objects(
    cursor: Option<Cursor<'_>>,
    object: &Map<String, Value>,
    patch: &Map<String, Value>,
) -> Result<Map<String, Value>, PatchError> {
    match patch.get(DIRECTIVE).map(Value::as_str) {
        None | Some(Some("merge")) => {}
        Some(Some("replace")) => return merge_fields(cursor, &Map::new(), patch),
        Some(Some("delete")) => return Ok(Map::new()),
        Some(other) => {
            return Err(malformed(format!(
                "Unknown patch type found: {}",
                other.unwrap_or("not a string")
            )));
        }
    }
    merge_fields(cursor, object, patch)
}

/// Merges a patch into an object field by field, applying `$retainKeys`, `$deleteFromPrimitiveList` and
/// `$setElementOrder`.
fn merge_fields(
    cursor: Option<Cursor<'_>>,
    object: &Map<String, Value>,
    patch: &Map<String, Value>,
) -> Result<Map<String, Value>, PatchError> {
    let mut merged = object.clone();
    if let Some(retain) = patch.get(RETAIN) {
        retain_keys(&mut merged, patch, retain)?;
    }
    for (field, value) in patch {
        if let Some(list) = field.strip_prefix(DELETE_FROM) {
            delete_from(&mut merged, list, value)?;
        }
    }
    for (field, value) in patch {
        if field.starts_with('$') {
            continue;
        }
        let cursor = cursor.and_then(|cursor| cursor.field(field));
        let order = order_of(patch, field)?;
        match merge_value(cursor, object.get(field), merged.get(field), value, order)? {
            Some(value) => merged.insert(field.clone(), value),
            None => merged.remove(field),
        };
    }
    for directive in patch.keys() {
        // Reorder a list that the patch does not otherwise change.
        if let Some(field) =
            directive.strip_prefix(ORDER).filter(|field| !patch.contains_key(*field))
            && let (Some(order), Some(Value::Array(list))) =
                (order_of(patch, field)?, merged.get(field))
        {
            let key = cursor.and_then(|cursor| cursor.field(field)).and_then(Cursor::merge_key);
            let live = object.get(field).and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            let sorted = sort_items(list.clone(), order, live, key);
            merged.insert(field.to_owned(), Value::Array(sorted));
        }
    }
    Ok(merged)
}

fn order_of<'p>(
    patch: &'p Map<String, Value>,
    field: &str,
) -> Result<Option<&'p [Value]>, PatchError> {
    match patch.get(&format!("{ORDER}{field}")) {
        None => Ok(None),
        Some(Value::Array(order)) => Ok(Some(order)),
        Some(_) => Err(malformed(format!("{ORDER}{field} has to be a list"))),
    }
}

/// Returns the merged field, or `None` to delete it.
///
/// `live` is the field before the patch, and `present` is the field after the patch's deletions.
fn merge_value(
    cursor: Option<Cursor<'_>>,
    live: Option<&Value>,
    present: Option<&Value>,
    patch: &Value,
    order: Option<&[Value]>,
) -> Result<Option<Value>, PatchError> {
    match patch {
        Value::Null => Ok(None),
        Value::Object(patch) => {
            let deleted = patch.get(DIRECTIVE).is_some_and(|directive| directive == "delete");
            let empty = Map::new();
            let object = present.and_then(Value::as_object).unwrap_or(&empty);
            let merged = merge_objects(cursor, object, patch)?;
            Ok((!deleted).then_some(Value::Object(merged)))
        }
        Value::Array(patch) => {
            let present = present.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            let live = live.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
            let merges = cursor.is_some_and(|cursor| cursor.strategy() == Strategy::Merge);
            let merged = match cursor {
                Some(cursor) if merges => merge_lists(cursor, present, patch, order, live)?,
                Some(_) | None => without_directives(patch),
            };
            Ok(Some(Value::Array(merged)))
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(Some(patch.clone())),
    }
}

/// Drops `$patch: replace` items, which clients also add to lists that are always replaced.
fn without_directives(patch: &[Value]) -> Vec<Value> {
    patch.iter().filter(|item| item.get(DIRECTIVE).is_none()).cloned().collect()
}

/// Merges a patch into a list, by merge key or else as a set, and sorts the result. `live` is the list before the
/// patch, and `present` the list after the patch's deletions.
fn merge_lists(
    cursor: Cursor<'_>,
    present: &[Value],
    patch: &[Value],
    order: Option<&[Value]>,
    live: &[Value],
) -> Result<Vec<Value>, PatchError> {
    let Some(key) = cursor.merge_key() else {
        let mut merged: Vec<Value> = present.to_vec();
        let new: Vec<_> = patch.iter().filter(|item| !merged.contains(item)).cloned().collect();
        merged.extend(new);
        return Ok(match order {
            Some(order) => sort_items(merged, order, live, None),
            None => merged,
        });
    };
    let mut merged: Vec<Value> = present.to_vec();
    let directive = |item: &Value| item.get(DIRECTIVE).and_then(Value::as_str).map(str::to_owned);
    if patch.iter().any(|item| directive(item).as_deref() == Some("replace")) {
        return Ok(without_directives(patch));
    }
    for item in patch {
        let Some(fields) = item.as_object() else {
            return Err(malformed(format!("an item of a list merged by {key} is not an object")));
        };
        let Some(id) = fields.get(key) else {
            return Err(malformed(format!(
                "map: {item} does not contain declared merge key: {key}"
            )));
        };
        let index = merged.iter().position(|present| present.get(key) == Some(id));
        match (directive(item).as_deref(), index) {
            (Some("delete"), Some(_)) => merged.retain(|present| present.get(key) != Some(id)),
            (Some("delete"), None) => {}
            (Some("merge"), _) => {
                return Err(malformed("merging patch type is not supported in lists"));
            }
            (Some(other), _) => {
                return Err(malformed(format!("Unknown patch type found: {other}")));
            }
            (None, Some(index)) => {
                let empty = Map::new();
                let object = merged[index].as_object().unwrap_or(&empty);
                merged[index] = Value::Object(merge_objects(cursor.item(), object, fields)?);
            }
            (None, None) => {
                merged.push(Value::Object(merge_objects(cursor.item(), &Map::new(), fields)?));
            }
        }
    }
    let is_plain_item = |item: &&Value| item.get(DIRECTIVE).is_none();
    let patch_order: Vec<Value> = patch.iter().filter(is_plain_item).cloned().collect();
    Ok(sort_items(merged, order.unwrap_or(&patch_order), live, Some(key)))
}

/// Returns true if two list items have the same merge key or, without a merge key, are equal.
fn is_same_item(a: &Value, b: &Value, key: Option<&str>) -> bool {
    match key {
        Some(key) => a.get(key).is_some() && a.get(key) == b.get(key),
        None => a == b,
    }
}

/// Sorts the items that appear in `order` by their position there, and the others by their position in `live`. An item
/// that is not in `order` stays before the next one that is.
fn sort_items(list: Vec<Value>, order: &[Value], live: &[Value], key: Option<&str>) -> Vec<Value> {
    let position = |items: &[Value], item: &Value| {
        items.iter().position(|other| is_same_item(other, item, key))
    };
    let (mut ordered, mut others): (Vec<Value>, Vec<Value>) =
        list.into_iter().partition(|item| position(order, item).is_some());
    ordered.sort_by_key(|item| position(order, item));
    others.sort_by(|a, b| match (position(live, a), position(live, b)) {
        (Some(a), Some(b)) => a.cmp(&b),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => Ordering::Equal,
    });
    let mut interleaved = Vec::with_capacity(ordered.len() + others.len());
    let mut others = others.into_iter().peekable();
    for item in ordered {
        let precedes = |other: &Value| match (position(live, other), position(live, &item)) {
            (Some(other), Some(item)) => other < item,
            _ => false,
        };
        while let Some(other) = others.next_if(|other| precedes(other)) {
            interleaved.push(other);
        }
        interleaved.push(item);
    }
    interleaved.extend(others);
    interleaved
}

/// Applies `$retainKeys`, which must name every field that the patch sets.
fn retain_keys(
    object: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    retain: &Value,
) -> Result<(), PatchError> {
    let Value::Array(retain) = retain else {
        return Err(malformed(format!("{RETAIN} has to be a list")));
    };
    let is_retained = |field: &str| retain.iter().any(|name| name == field);
    let is_set_but_not_retained = |field: &&String| {
        !field.starts_with('$') && !patch[*field].is_null() && !is_retained(field)
    };
    if let Some(field) = patch.keys().find(is_set_but_not_retained) {
        return Err(malformed(format!("{RETAIN} does not name {field:?}, which the patch sets")));
    }
    object.retain(|field, _| is_retained(field));
    Ok(())
}

fn delete_from(
    object: &mut Map<String, Value>,
    field: &str,
    items: &Value,
) -> Result<(), PatchError> {
    let Value::Array(items) = items else {
        return Err(malformed(format!("{DELETE_FROM}{field} has to be a list")));
    };
    if let Some(Value::Array(list)) = object.get_mut(field) {
        list.retain(|item| !items.contains(item));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
