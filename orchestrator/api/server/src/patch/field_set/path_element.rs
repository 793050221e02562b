//! One element of a field path in `metadata.managedFields` (the FieldsV1 format), such as `f:spec` or `k:{"name":"c"}`.

use podium_types::schema::ItemKey;
use serde_json::{Map, Value};

/// Returns the element for a named field.
pub(in crate::patch) fn field(name: &str) -> String {
    format!("f:{name}")
}

/// Returns the element for a set value.
pub(in crate::patch) fn value(value: &Value) -> String {
    format!("v:{value}")
}

/// Returns the element for a keyed list item. A missing key without a default is omitted.
pub(in crate::patch) fn item(keys: &[ItemKey], item: &Value) -> String {
    keyed(keys, |name| item.get(name))
}

/// Returns the element for a list item whose keys come from a lookup function.
pub(super) fn keyed<'a>(keys: &'a [ItemKey], lookup: impl Fn(&str) -> Option<&'a Value>) -> String {
    let mut step = "k:{".to_owned();
    for key in keys {
        if let Some(value) = lookup(&key.name).or(key.default.as_ref()) {
            let comma = if step.ends_with('{') { "" } else { "," };
            step.push_str(&format!("{comma}{}:{value}", Value::from(&*key.name)));
        }
    }
    step.push('}');
    step
}

/// Parses and normalizes a client-supplied element.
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
            let keys: Map<String, Value> = serde_json::from_str(rest).unwrap_or_default();
            let keys = keys.iter().map(|(name, value)| format!("{name}={value}"));
            format!("[{}]", keys.collect::<Vec<_>>().join(","))
        }
        "v:" => format!("[={rest}]"),
        _ => format!("[{rest}]"),
    }
}
