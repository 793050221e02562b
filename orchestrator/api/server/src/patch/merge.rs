//! Structured merge and pruning for server-side apply.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::Kind;
use podium_types::schema::{Cursor, Granularity};
use serde_json::Value;

use super::field_set::{FieldSet, path_element};

/// Merges an applied value into a live one. Structs, maps and non-atomic lists are merged; everything else is replaced.
pub(super) fn merge(place: Cursor<'_>, live: &Value, said: &Value) -> Value {
    match (place.parts(), live, said) {
        (
            parts @ (Granularity::Fields | Granularity::Entries | Granularity::Any),
            Value::Object(live),
            Value::Object(said),
        ) => {
            let mut merged = live.clone();
            for (name, said) in said {
                let below = if parts == Granularity::Any { Some(place) } else { place.field(name) };
                let value = match (below, live.get(name)) {
                    (Some(place), Some(live)) => merge(place, live, said),
                    _ => said.clone(),
                };
                merged.insert(name.clone(), value);
            }
            Value::Object(merged)
        }
        (Granularity::Values, Value::Array(live), Value::Array(said)) => {
            Value::Array(woven(live, said, path_element::value, |_, said| said.clone()))
        }
        (Granularity::Items(keys), Value::Array(live), Value::Array(said)) => {
            let both = |live: &Value, said: &Value| match place.item() {
                Some(place) => merge(place, live, said),
                None => said.clone(),
            };
            Value::Array(woven(live, said, |item| path_element::item(keys, item), both))
        }
        _ => said.clone(),
    }
}

/// Merges an admission policy's ApplyConfiguration. Policies know too little about an object to replace atomic lists or maps.
pub(crate) fn added(kind: &Kind, live: &Value, said: &Value) -> Result<Value, String> {
    let root = Cursor::root(&kind.schema);
    if let Some(way) = find_replaced(root, live, said) {
        return Err(format!("may not mutate atomic arrays, maps or structs: {way}"));
    }
    duplicate(kind, said).map_or_else(|| Ok(merge(root, live, said)), Err)
}

fn find_replaced(place: Cursor<'_>, live: &Value, said: &Value) -> Option<String> {
    match (place.parts(), live, said) {
        (
            parts @ (Granularity::Fields | Granularity::Entries | Granularity::Any),
            _,
            Value::Object(said),
        ) => said.iter().find_map(|(name, said)| {
            let below = if parts == Granularity::Any { place } else { place.field(name)? };
            Some(format!(".{name}{}", find_replaced(below, live.get(name)?, said)?))
        }),
        (Granularity::Items(keys), Value::Array(live), Value::Array(said)) => {
            let live: BTreeMap<_, _> =
                live.iter().map(|it| (path_element::item(keys, it), it)).collect();
            said.iter().find_map(|said| {
                let step = path_element::item(keys, said);
                let below = find_replaced(place.item()?, live.get(&step)?, said)?;
                Some(format!("{}{below}", path_element::shown(&step)))
            })
        }
        (Granularity::Values, ..) => None,
        _ => ((live.is_array() || live.is_object()) && live != said).then(String::new),
    }
}

/// Merges two lists. Applied items keep their order. Each other item stays before the next shared item that it preceded.
fn woven(
    live: &[Value],
    said: &[Value],
    step: impl Fn(&Value) -> String,
    both: impl Fn(&Value, &Value) -> Value,
) -> Vec<Value> {
    let said_steps: Vec<String> = said.iter().map(&step).collect();
    let mut places = BTreeMap::new();
    for (place, item) in live.iter().enumerate() {
        places.entry(step(item)).or_insert(place);
    }
    let all_said: BTreeSet<&String> = said_steps.iter().collect();
    let is_said = |item: &Value| all_said.contains(&step(item));
    // For each applied item, the live index of the first shared item at or after it.
    let mut ends = vec![live.len(); said.len() + 1];
    for (index, step) in said_steps.iter().enumerate().rev() {
        ends[index] = places.get(step).copied().unwrap_or(ends[index + 1]);
    }
    let mut others = live.iter().enumerate().filter(|(_, item)| !is_said(item)).peekable();
    let mut woven = Vec::with_capacity(live.len() + said.len());
    for (index, item) in said.iter().enumerate() {
        while let Some((_, other)) = others.next_if(|(place, _)| *place < ends[index]) {
            woven.push(other.clone());
        }
        woven.push(match places.get(&said_steps[index]) {
            Some(place) => both(&live[*place], item),
            None => item.clone(),
        });
    }
    woven.extend(others.map(|(_, other)| other.clone()));
    woven
}

/// Removes fields that are in `last` but not in `owned`, and containers that become empty. Owning a field keeps its parent struct. A list
/// item is removed entirely unless the item itself is owned.
pub(super) fn prune(place: Cursor<'_>, value: &mut Value, last: &FieldSet, owned: &FieldSet) {
    let parts = place.parts();
    match (parts, value) {
        (Granularity::Fields | Granularity::Entries | Granularity::Any, Value::Object(map)) => {
            let is_struct = parts == Granularity::Fields;
            map.retain(|name, value| {
                let step = path_element::field(name);
                let (last, owned) = (last.behind(&step), owned.behind(&step));
                let is_in = |set: &FieldSet| set.has_this() || is_struct && !set.is_empty();
                let below = if parts == Granularity::Any { Some(place) } else { place.field(name) };
                (!is_in(last) || is_in(owned)) && keeps(below, value, last, owned)
            });
        }
        (Granularity::Values, Value::Array(items)) => items.retain(|value| {
            let step = path_element::value(value);
            !last.behind(&step).has_this() || owned.behind(&step).has_this()
        }),
        (Granularity::Items(keys), Value::Array(items)) => items.retain_mut(|item| {
            let step = path_element::item(keys, item);
            let (last, owned) = (last.behind(&step), owned.behind(&step));
            (!last.has_this() || owned.has_this()) && keeps(place.item(), item, last, owned)
        }),
        _ => {}
    }
}

/// Prunes a value and returns whether anything remains.
fn keeps(place: Option<Cursor<'_>>, value: &mut Value, last: &FieldSet, owned: &FieldSet) -> bool {
    let Some(place) = place.filter(|_| !last.is_empty()) else { return true };
    let is_empty = |value: &Value| match value {
        Value::Object(map) => map.is_empty(),
        Value::Array(items) => items.is_empty(),
        _ => false,
    };
    let was_empty = is_empty(value);
    prune(place, value, last, owned);
    was_empty || !is_empty(value)
}

/// Reports duplicate keys in a non-atomic list, which would make ownership ambiguous.
pub(crate) fn duplicate(kind: &Kind, said: &Value) -> Option<String> {
    find_duplicate(Cursor::root(&kind.schema), said, "")
}

fn find_duplicate(place: Cursor<'_>, value: &Value, way: &str) -> Option<String> {
    let parts = place.parts();
    let items = match value {
        Value::Object(map) if !matches!(parts, Granularity::Whole | Granularity::Any) => {
            return map.iter().find_map(|(name, value)| {
                find_duplicate(place.field(name)?, value, &format!("{way}.{name}"))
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
        let shown = path_element::shown(&step);
        if !seen.insert(step) {
            return Some(format!("{way}: duplicate entries for key {shown}"));
        }
        find_duplicate(place.item()?, item, &format!("{way}{shown}"))
    })
}
