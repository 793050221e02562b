//! Shared helpers for the server-side Table output that `kubectl get` shows.
//!
//! Columns with a priority above 0 appear only with `-o wide`. Each cell is a number, a boolean or a string. Each
//! kind's rules define its columns.

mod age;

use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;

use crate::kind::Name;
use crate::object;

pub use age::age;

pub(crate) const NONE: &str = "<none>";
pub(crate) const UNKNOWN: &str = "<unknown>";
pub(crate) const UNSET: &str = "<unset>";

/// One column of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Column {
    /// The heading, which clients print in upper case.
    pub name: Name,
    /// The column's data type: `string`, `integer` or `boolean`.
    #[serde(rename = "type")]
    pub kind: &'static str,
    /// The column's format: `name` for the column with the object's name, and otherwise empty.
    pub format: &'static str,
    /// A description of the column's content.
    pub description: Name,
    /// The display priority. Columns with 0 are always shown, and others only with `-o wide`.
    pub priority: i32,
}

/// The column that names the object.
pub(crate) const NAME: Column = Column {
    name: Name::Borrowed("Name"),
    kind: "string",
    format: "name",
    description: Name::Borrowed("The name of the object, unique within its namespace and kind."),
    priority: 0,
};
/// The Age column, whose cells come from [`age_cell`].
pub(crate) const AGE: Column = Column {
    name: Name::Borrowed("Age"),
    kind: "string",
    format: "",
    description: Name::Borrowed("The time since the object was created."),
    priority: 0,
};

impl Column {
    /// Creates a column that is always shown. `kind` is `string`, `integer` or `boolean`.
    pub fn new(kind: &'static str, name: impl Into<Name>, description: impl Into<Name>) -> Self {
        let name = name.into();
        let description = description.into();
        Self { name, kind, format: "", description, priority: 0 }
    }

    /// Shows the column only with `-o wide`.
    #[must_use]
    pub fn wide(self) -> Self {
        Self { priority: 1, ..self }
    }
}

pub(crate) fn string(name: &'static str, description: &'static str) -> Column {
    Column::new("string", name, description)
}

pub(crate) fn integer(name: &'static str, description: &'static str) -> Column {
    Column::new("integer", name, description)
}

pub(crate) fn name(object: &Value) -> Value {
    Value::from(object::name(object))
}

/// The string at a path, or `otherwise` if it is absent or empty.
pub(crate) fn text(object: &Value, path: &[&str], otherwise: &str) -> Value {
    Value::from(object::str_at(object, path).filter(|text| !text.is_empty()).unwrap_or(otherwise))
}

pub(crate) fn number(object: &Value, path: &[&str]) -> Value {
    Value::from(object::i64_at(object, path).unwrap_or_default())
}

/// The total number of entries in the given map fields.
pub(crate) fn count(object: &Value, fields: &[&str]) -> Value {
    Value::from(
        fields
            .iter()
            .filter_map(|field| object.get(field)?.as_object())
            .map(serde_json::Map::len)
            .sum::<usize>(),
    )
}

pub(crate) fn age_cell(object: &Value, now: Timestamp) -> Value {
    Value::from(since(object::creation_timestamp(object), now))
}

pub(crate) fn since(time: Option<Timestamp>, now: Timestamp) -> String {
    time.map_or_else(|| UNKNOWN.to_owned(), |time| age::between(time, now))
}

/// Formats labels for a table: `a=b,c=d`.
pub(crate) fn pairs(labels: &Value) -> String {
    let labels = labels.as_object().into_iter().flatten();
    let pairs: Vec<String> = labels
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    or_none(&pairs.join(","))
}

pub(crate) fn or_none(text: &str) -> String {
    if text.is_empty() { NONE.to_owned() } else { text.to_owned() }
}

/// Whether a condition of the object has status `True`; `None` when it has no such condition.
pub(crate) fn condition(object: &Value, name: &str) -> Option<bool> {
    let conditions = object::list_at(object, &["status", "conditions"]);
    let condition = conditions
        .iter()
        .find(|condition| condition.get("type").is_some_and(|kind| kind == name))?;
    Some(condition.get("status").is_some_and(|status| status == "True"))
}

#[cfg(test)]
mod tests;
