//! Helpers for field defaulting.
//!
//! Each kind defines its own defaults ([`crate::resource::Rules::set_defaults`]). Defaults that depend on other objects
//! (cluster IPs, service accounts) are set by the API server.

use serde_json::{Map, Value};

use crate::quantity;

/// Sets a string field that is absent or empty.
pub(crate) fn text(map: &mut Map<String, Value>, field: &str, default: &str) {
    if map.get(field).and_then(Value::as_str).is_none_or(str::is_empty) {
        map.insert(field.to_owned(), default.into());
    }
}

/// Sets a field that is absent.
pub(crate) fn set_default(map: &mut Map<String, Value>, field: &str, default: impl Into<Value>) {
    if map.get(field).is_none_or(Value::is_null) {
        map.insert(field.to_owned(), default.into());
    }
}

/// Sets a number that is absent or zero.
pub(crate) fn nonzero(map: &mut Map<String, Value>, field: &str, default: i64) {
    if map.get(field).and_then(Value::as_i64).unwrap_or_default() == 0 {
        map.insert(field.to_owned(), default.into());
    }
}

/// Iterates over the objects in a list field, if it exists.
pub(crate) fn list_items_mut<'a>(
    map: &'a mut Map<String, Value>,
    field: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    map.get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

/// Rounds the quantities in the map `fields` up to three decimal places.
pub(crate) fn round_quantities(map: &mut Map<String, Value>, fields: &[&str]) {
    for field in fields {
        let Some(Value::Object(amounts)) = map.get_mut(*field) else { continue };
        for amount in amounts.values_mut() {
            if let Some(exact) =
                quantity::from_value(amount).filter(|amount| amount.rounded_to_milli() != *amount)
            {
                *amount = exact.rounded_to_milli().to_string().into();
            }
        }
    }
}

#[cfg(test)]
mod tests;
