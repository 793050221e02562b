//! Table columns of a custom resource: the name plus `additionalPrinterColumns`, or the name and age if there are none.

use jiff::Timestamp;
use serde_json::Value;

use super::json_path::JsonPath;
use crate::table::{self, AGE, Column, NAME};
use crate::time::parse_time;
use crate::validation::{items, text};

pub(crate) const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
pub(crate) const FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

/// A CRD's printer columns. A column with an unparsable JSONPath stays empty, because Kubernetes also accepts such CRDs.
pub(super) struct Columns(Vec<(Column, Option<JsonPath>)>);

impl Columns {
    /// Builds the columns for an entry of `spec.versions`.
    pub(super) fn of(version: &Value) -> Self {
        let mut all: Vec<_> = items(version, "additionalPrinterColumns").iter().map(one).collect();
        if all.is_empty() {
            let age = Column { kind: "date", ..AGE };
            all.push((age, JsonPath::parse(".metadata.creationTimestamp")));
        }
        Self(all)
    }

    pub(super) fn all(&self) -> Vec<Column> {
        [NAME].into_iter().chain(self.0.iter().map(|(column, _)| column.clone())).collect()
    }

    /// Returns an object's table cells. A cell is null if its value is missing or has the wrong type.
    pub(super) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cells = self.0.iter().map(|(column, path)| {
            let found = path.as_ref().and_then(|path| path.first(object));
            found.and_then(|value| cell(column.kind, value, now)).unwrap_or_default()
        });
        [table::name(object)].into_iter().chain(cells).collect()
    }
}

fn one(given: &Value) -> (Column, Option<JsonPath>) {
    let word = |field, known: &[&'static str]| known.iter().copied().find(|it| given[field] == *it);
    let path = text(given, "jsonPath");
    let description = match text(given, "description") {
        "" => format!("Custom resource definition column (in JSONPath format): {path}"),
        own => own.to_owned(),
    };
    let kind = word("type", &TYPES).unwrap_or("string");
    let column = Column {
        format: word("format", &FORMATS).unwrap_or_default(),
        priority: given["priority"].as_i64().and_then(|it| it.try_into().ok()).unwrap_or_default(),
        ..Column::new(kind, text(given, "name").to_owned(), description)
    };
    (column, JsonPath::parse(path))
}

fn cell(kind: &str, value: &Value, now: Timestamp) -> Option<Value> {
    match (kind, value) {
        (_, Value::Null) => None,
        ("string", Value::String(_))
        | ("boolean", Value::Bool(_))
        | ("number", Value::Number(_)) => Some(value.clone()),
        ("string", other) => Some(other.to_string().into()),
        ("integer", _) => value.as_i64().or(value.as_f64().map(|it| it as i64)).map(Value::from),
        ("date", Value::String(text)) => Some(match parse_time(text) {
            None => "<invalid>".into(),
            time => table::since(time, now).into(),
        }),
        _ => None,
    }
}
