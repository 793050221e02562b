//! Structured merge and pruning for server-side apply.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::Kind;
use podium_types::schema::{Cursor, Granularity};
use serde_json::Value;

use super::field_set::serialize::UNOWNED_METADATA;
use super::field_set::{FieldSet, path_element};

/// Merges an applied value into a live one. Structs, maps and non-atomic lists are merged; everything else is replaced.
pub(super) fn merge(cursor: Cursor<'_>, live: &Value, applied: &Value) -> Value {
    match (cursor.parts(), live, applied) {
        (
            parts @ (Granularity::Fields | Granularity::Entries | Granularity::Any),
            Value::Object(live),
            Value::Object(applied),
        ) => {
            let mut merged = live.clone();
            for (name, applied) in applied {
                let below =
                    if parts == Granularity::Any { Some(cursor) } else { cursor.field(name) };
                let value = match (below, live.get(name)) {
                    (Some(cursor), Some(live)) => merge(cursor, live, applied),
                    (_, None)
                        if applied.is_null()
                            && parts == Granularity::Fields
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
        (parts, _, Value::Null)
            if !cursor.is_custom() && !matches!(parts, Granularity::Atomic | Granularity::Any) =>
        {
            live.clone()
        }
        (Granularity::Values, Value::Array(live), Value::Array(applied)) => {
            Value::Array(merge_lists(live, applied, path_element::value, |_, applied| {
                applied.clone()
            }))
        }
        (Granularity::Items(keys), Value::Array(live), Value::Array(applied)) => {
            let both = |live: &Value, applied: &Value| match cursor.item() {
                Some(cursor) => merge(cursor, live, applied),
                None => applied.clone(),
            };
            Value::Array(merge_lists(live, applied, |item| path_element::item(keys, item), both))
        }
        _ => applied.clone(),
    }
}

/// Copies the null fields of a raw configuration, which decoding drops, into the decoded one. Skips the fields in `except`.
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

/// Merges an admission policy's ApplyConfiguration into an object. It may not replace atomic lists or maps, because a policy knows too
/// little about the object.
pub(crate) fn added(kind: &Kind, live: &Value, applied: &Value) -> Result<Value, String> {
    let root = Cursor::root(&kind.schema);
    if let Some(path) = find_replaced(root, live, applied) {
        return Err(format!("may not mutate atomic arrays, maps or structs: {path}"));
    }
    duplicate(kind, applied).map_or_else(|| Ok(merge(root, live, applied)), Err)
}

fn find_replaced(cursor: Cursor<'_>, live: &Value, applied: &Value) -> Option<String> {
    match (cursor.parts(), live, applied) {
        (
            parts @ (Granularity::Fields | Granularity::Entries | Granularity::Any),
            _,
            Value::Object(applied),
        ) => applied.iter().find_map(|(name, applied)| {
            let below = if parts == Granularity::Any { cursor } else { cursor.field(name)? };
            Some(format!(".{name}{}", find_replaced(below, live.get(name)?, applied)?))
        }),
        (Granularity::Items(keys), Value::Array(live), Value::Array(applied)) => {
            let live: BTreeMap<_, _> =
                live.iter().map(|it| (path_element::item(keys, it), it)).collect();
            applied.iter().find_map(|applied| {
                let step = path_element::item(keys, applied);
                let below = find_replaced(cursor.item()?, live.get(&step)?, applied)?;
                Some(format!("{}{below}", path_element::display(&step)))
            })
        }
        (Granularity::Values, ..) => None,
        _ => ((live.is_array() || live.is_object()) && live != applied).then(String::new),
    }
}

/// Merges an applied list into a live one. Applied items keep their order. An item that is only in the live list stays before the next item
/// that is in both.
fn merge_lists(
    live: &[Value],
    applied: &[Value],
    step: impl Fn(&Value) -> String,
    both: impl Fn(&Value, &Value) -> Value,
) -> Vec<Value> {
    let applied_steps: Vec<String> = applied.iter().map(&step).collect();
    let mut places = BTreeMap::new();
    for (cursor, item) in live.iter().enumerate() {
        places.entry(step(item)).or_insert(cursor);
    }
    let all_said: BTreeSet<&String> = applied_steps.iter().collect();
    let is_said = |item: &Value| all_said.contains(&step(item));
    // For each applied item, the live index of the first shared item at or after it.
    let mut ends = vec![live.len(); applied.len() + 1];
    for (index, step) in applied_steps.iter().enumerate().rev() {
        ends[index] = places.get(step).copied().unwrap_or(ends[index + 1]);
    }
    let mut others = live.iter().enumerate().filter(|(_, item)| !is_said(item)).peekable();
    let mut merge_lists = Vec::with_capacity(live.len() + applied.len());
    for (index, item) in applied.iter().enumerate() {
        while let Some((_, other)) = others.next_if(|(cursor, _)| *cursor < ends[index]) {
            merge_lists.push(other.clone());
        }
        merge_lists.push(match places.get(&applied_steps[index]) {
            Some(cursor) => both(&live[*cursor], item),
            None => item.clone(),
        });
    }
    merge_lists.extend(others.map(|(_, other)| other.clone()));
    merge_lists
}

/// Removes fields that are in `last` but not in `owned`, and containers that become empty. Owning a field keeps its parent struct. A list
/// item is removed entirely unless the item itself is owned.
pub(super) fn prune(cursor: Cursor<'_>, value: &mut Value, last: &FieldSet, owned: &FieldSet) {
    let parts = cursor.parts();
    match (parts, value) {
        (Granularity::Fields | Granularity::Entries | Granularity::Any, Value::Object(map)) => {
            let is_struct = parts == Granularity::Fields;
            map.retain(|name, value| {
                let step = path_element::field(name);
                let (last, owned) = (last.child(&step), owned.child(&step));
                let is_in = |set: &FieldSet| set.has_this() || is_struct && !set.is_empty();
                let below =
                    if parts == Granularity::Any { Some(cursor) } else { cursor.field(name) };
                (!is_in(last) || is_in(owned)) && keeps(below, value, last, owned)
            });
        }
        (Granularity::Values, Value::Array(items)) => items.retain(|value| {
            let step = path_element::value(value);
            !last.child(&step).has_this() || owned.child(&step).has_this()
        }),
        (Granularity::Items(keys), Value::Array(items)) => items.retain_mut(|item| {
            let step = path_element::item(keys, item);
            let (last, owned) = (last.child(&step), owned.child(&step));
            (!last.has_this() || owned.has_this()) && keeps(cursor.item(), item, last, owned)
        }),
        _ => {}
    }
}

/// Prunes a value and returns whether anything remains.
fn keeps(cursor: Option<Cursor<'_>>, value: &mut Value, last: &FieldSet, owned: &FieldSet) -> bool {
    let Some(cursor) = cursor.filter(|_| !last.is_empty()) else { return true };
    let is_empty = |value: &Value| match value {
        Value::Object(map) => map.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    };
    let was_empty = is_empty(value);
    prune(cursor, value, last, owned);
    was_empty || !is_empty(value)
}

/// Reports duplicate keys in a non-atomic list, which would make ownership ambiguous.
pub(crate) fn duplicate(kind: &Kind, applied: &Value) -> Option<String> {
    find_duplicate(Cursor::root(&kind.schema), applied, "")
}

fn find_duplicate(cursor: Cursor<'_>, value: &Value, path: &str) -> Option<String> {
    let parts = cursor.parts();
    let items = match value {
        Value::Object(map) if !matches!(parts, Granularity::Atomic | Granularity::Any) => {
            return map.iter().find_map(|(name, value)| {
                find_duplicate(cursor.field(name)?, value, &format!("{path}.{name}"))
            });
        }
        Value::Array(items) => items,
        _ => return None,
    };
    let mut seen = BTreeSet::new();
    items.iter().find_map(|item| {
        let step = match parts {
            Granularity::Values => path_element::value(item),
            Granularity::Items(keys) => path_element::item(keys, item),
            _ => return None,
        };
        let shown = path_element::display(&step);
        if !seen.insert(step) {
            return Some(format!("{path}: duplicate entries for key {shown}"));
        }
        find_duplicate(cursor.item()?, item, &format!("{path}{shown}"))
    })
}
