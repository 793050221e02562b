//! Short ways to set what a field holds when nobody says.
//!
//! Which fields those are is said by each kind ([`crate::resource::Rules::set_defaults`]); what needs other objects (cluster
//! addresses, service accounts) is the API's.

use serde_json::{Map, Value};

/// Sets a text that is absent or empty.
pub(crate) fn text(map: &mut Map<String, Value>, field: &str, default: &str) {
    if map.get(field).and_then(Value::as_str).is_none_or(str::is_empty) {
        map.insert(field.to_owned(), default.into());
    }
}

/// Sets a field that is absent.
pub(crate) fn absent(map: &mut Map<String, Value>, field: &str, default: impl Into<Value>) {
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

/// The objects in a list that is there.
pub(crate) fn each<'a>(
    map: &'a mut Map<String, Value>,
    field: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> {
    map.get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

#[cfg(test)]
mod tests;
