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

/// A CRD's printer columns. A column with an unparsable JSONPath stays empty, because Kubernetes also accepts such
/// CRDs.
pub(super) struct Columns(Vec<(Column, Option<JsonPath>)>);

impl Columns {
    /// Builds the columns for an entry of `spec.versions`.
    pub(super) fn from_version(version: &Value) -> Self {
        let mut columns: Vec<_> =
            items(version, "additionalPrinterColumns").iter().map(parse_column).collect();
        if columns.is_empty() {
            let age = Column { kind: "date", ..AGE };
            columns.push((age, JsonPath::parse(".metadata.creationTimestamp")));
        }
        Self(columns)
    }

    pub(super) fn all(&self) -> Vec<Column> {
        [NAME].into_iter().chain(self.0.iter().map(|(column, _)| column.clone())).collect()
    }

    /// Returns an object's table cells. A cell is null if its value is missing or has the wrong type.
    pub(super) fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cells = self.0.iter().map(|(column, path)| {
            let value = path.as_ref().and_then(|path| path.first(object));
            value.and_then(|value| to_cell(column.kind, value, now)).unwrap_or_default()
        });
        [table::name(object)].into_iter().chain(cells).collect()
    }
}

/// Parses an entry of `additionalPrinterColumns` into a table column and the path of its values.
fn parse_column(entry: &Value) -> (Column, Option<JsonPath>) {
    let find_supported = |field, supported: &[&'static str]| {
        supported.iter().copied().find(|name| entry[field] == *name)
    };
    let path = text(entry, "jsonPath");
    let description = match text(entry, "description") {
        "" => format!("Custom resource definition column (in JSONPath format): {path}"),
        description => description.to_owned(),
    };
    let column_type = find_supported("type", &TYPES).unwrap_or("string");
    let column = Column {
        format: find_supported("format", &FORMATS).unwrap_or_default(),
        priority: entry["priority"]
            .as_i64()
            .and_then(|priority| priority.try_into().ok())
            .unwrap_or_default(),
        ..Column::new(column_type, text(entry, "name").to_owned(), description)
    };
    (column, JsonPath::parse(path))
}

/// Converts a value to a cell of the column's type. Returns `None` if it has another type.
fn to_cell(column_type: &str, value: &Value, now: Timestamp) -> Option<Value> {
    match (column_type, value) {
        (_, Value::Null) => None,
        ("string", Value::String(_))
        | ("boolean", Value::Bool(_))
        | ("number", Value::Number(_)) => Some(value.clone()),
        ("string", other) => Some(other.to_string().into()),
        ("integer", _) => {
            value.as_i64().or(value.as_f64().map(|number| number as i64)).map(Value::from)
        }
        ("date", Value::String(text)) => Some(match parse_time(text) {
            None => "<invalid>".into(),
            time => table::since(time, now).into(),
        }),
        _ => None,
    }
}
