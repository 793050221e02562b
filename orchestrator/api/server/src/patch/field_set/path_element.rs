//! One element of a field path in `metadata.managedFields` (the FieldsV1 format), such as `f:spec` or `k:{"name":"c"}`.

use podium_types::schema::ItemKey;
use serde_json::{Map, Value};

/// Returns the FieldsV1 path element for a named field.
pub(in crate::patch) fn field(name: &str) -> String {
    format!("f:{name}")
}

/// Returns the FieldsV1 path element for a value in a list of type `set`.
pub(in crate::patch) fn value(value: &Value) -> String {
    format!("v:{value}")
}

/// Returns the FieldsV1 path element for an item in a list of type `map`. A missing key without a default is omitted.
pub(in crate::patch) fn item(keys: &[ItemKey], item: &Value) -> String {
    keyed(keys, |name| item.get(name))
}

/// Returns the FieldsV1 path element for a list item whose key values come from `lookup`.
pub(super) fn keyed<'a>(keys: &'a [ItemKey], lookup: impl Fn(&str) -> Option<&'a Value>) -> String {
    let mut element = Vec::with_capacity(64);
    element.extend_from_slice(b"k:{");
    let empty = Value::from("");
    for key in keys {
        // A condition without a type has the empty one.
        let zero = (key.name == "type").then_some(&empty);
        if let Some(value) = lookup(&key.name).or(key.default.as_ref()).or(zero) {
            if !element.ends_with(b"{") {
                element.push(b',');
            }
            // Writing JSON values to a vector does not fail.
            let _ = serde_json::to_writer(&mut element, &*key.name);
            element.push(b':');
            let _ = serde_json::to_writer(&mut element, value);
        }
    }
    element.push(b'}');
    String::from_utf8(element).unwrap_or_default()
}

/// Parses and normalizes a client-supplied FieldsV1 path element.
pub(super) fn read(text: String) -> Option<String> {
    let (kind, rest) = text.split_at_checked(2)?;
    match kind {
        "f:" => Some(text),
        "k:" => {
            let keys: std::collections::BTreeMap<String, Value> =
                serde_json::from_str(rest).ok()?;
            let keys =
                keys.into_iter().map(|(name, value)| format!("{}:{value}", Value::from(name)));
            Some(format!("k:{{{}}}", keys.collect::<Vec<_>>().join(",")))
        }
        "v:" => Some(value(&serde_json::from_str(rest).ok()?)),
        "i:" => rest.parse::<u32>().ok().map(|index| format!("i:{index}")),
        _ => None,
    }
}

/// Formats an element for display: `.spec`, `[name="c"]`, `[="x"]`, `[0]`.
pub(in crate::patch) fn display(step: &str) -> String {
    let (kind, rest) = step.split_at_checked(2).unwrap_or_default();
    match kind {
        "f:" => format!(".{rest}"),
        "k:" => {
            // Elements are normalized when they are read, so the keys parse. The text is only for messages.
            let keys: Map<String, Value> = serde_json::from_str(rest).unwrap_or_default();
            let keys = keys.iter().map(|(name, value)| format!("{name}={value}"));
            format!("[{}]", keys.collect::<Vec<_>>().join(","))
        }
        "v:" => format!("[={rest}]"),
        _ => format!("[{rest}]"),
    }
}
