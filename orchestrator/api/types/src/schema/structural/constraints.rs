//! The value constraints (validation keywords) of a CRD schema.

use std::sync::Arc;

use serde_json::Value;

use super::formats::{self, FormatCheck};
use super::pattern::{Pattern, Patterns};
use super::{INT_OR_STRING, LIST_KEYS, LIST_TYPE, Node, plain};
use crate::validation::{items, text};

/// The types of OpenAPI.
pub(crate) const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
/// The name of the int-or-string type in error messages.
pub(super) const INTEGER_OR_STRING: &str = "integer,string";

/// One validation keyword. It ignores values of other types.
#[derive(Debug)]
pub(super) enum Constraint {
    Enum(Box<[Value]>),
    Format(Box<str>, FormatCheck),
    Pattern(Arc<Pattern>),
    Int32,
    Minimum {
        bound: f64,
        is_exclusive: bool,
    },
    Maximum {
        bound: f64,
        is_exclusive: bool,
    },
    MultipleOf(f64),
    AtLeast(SizeKind, usize),
    AtMost(SizeKind, usize),
    Required(Box<[Box<str>]>),
    /// Additional properties are forbidden.
    Closed,
    /// Items must be unique by these key fields, or by their entire value if there are none.
    Unique(Box<[Box<str>]>),
    AllOf(Box<[Node]>),
    AnyOf(Box<[Node]>),
    OneOf(Box<[Node]>),
    Not(Box<Node>),
}

/// What a minimum or maximum size constraint counts.
#[derive(Debug, Clone, Copy)]
pub(super) enum SizeKind {
    Length,
    Items,
    Properties,
}

impl SizeKind {
    pub(super) fn measure(self, value: &Value) -> Option<usize> {
        match (self, value) {
            (Self::Length, Value::String(text)) => Some(text.chars().count()),
            (Self::Items, Value::Array(items)) => Some(items.len()),
            (Self::Properties, Value::Object(map)) => Some(map.len()),
            _ => None,
        }
    }
}

/// The type that a schema requires, if any.
pub(super) fn type_of(schema: &Value) -> Option<&'static str> {
    if schema[INT_OR_STRING] == true {
        return Some(INTEGER_OR_STRING);
    }
    TYPES.into_iter().find(|name| schema["type"] == *name)
}

/// Compiles all constraints other than the type.
pub(super) fn compile(schema: &Value, patterns: &mut Patterns) -> Box<[Constraint]> {
    let keywords = schema.as_object().into_iter().flatten();
    keywords
        .filter_map(|(keyword, value)| compile_keyword(schema, keyword, value, patterns))
        .collect()
}

/// Compiles one keyword of `schema`. Returns `None` if it is no constraint or its value is invalid.
fn compile_keyword(
    schema: &Value,
    keyword: &str,
    value: &Value,
    patterns: &mut Patterns,
) -> Option<Constraint> {
    let count = || value.as_i64().map(|count| usize::try_from(count).unwrap_or(0));
    let names =
        |keyword| items(schema, keyword).iter().filter_map(Value::as_str).map(Box::from).collect();
    let list = value.as_array().filter(|list| !list.is_empty());
    let mut nodes = || {
        list.map(|list| list.iter().map(|subschema| Node::compile(subschema, patterns)).collect())
    };
    Some(match keyword {
        "enum" => Constraint::Enum(list?.iter().map(plain).collect()),
        "format" if value == "int32" && text(schema, "type") == "integer" => Constraint::Int32,
        "format" => {
            Constraint::Format(value.as_str()?.into(), formats::find_check(value.as_str()?)?)
        }
        "minimum" => Constraint::Minimum {
            bound: value.as_f64()?,
            is_exclusive: schema["exclusiveMinimum"] == true,
        },
        "maximum" => Constraint::Maximum {
            bound: value.as_f64()?,
            is_exclusive: schema["exclusiveMaximum"] == true,
        },
        "multipleOf" => Constraint::MultipleOf(value.as_f64()?),
        "minLength" => Constraint::AtLeast(SizeKind::Length, count()?),
        "maxLength" => Constraint::AtMost(SizeKind::Length, count()?),
        "minItems" => Constraint::AtLeast(SizeKind::Items, count()?),
        "maxItems" => Constraint::AtMost(SizeKind::Items, count()?),
        "minProperties" => Constraint::AtLeast(SizeKind::Properties, count()?),
        "maxProperties" => Constraint::AtMost(SizeKind::Properties, count()?),
        "required" => Constraint::Required(names("required")),
        "additionalProperties" if *value == false => Constraint::Closed,
        LIST_TYPE if value == "set" || value == "map" => Constraint::Unique(names(LIST_KEYS)),
        "allOf" => Constraint::AllOf(nodes()?),
        "anyOf" => Constraint::AnyOf(nodes()?),
        "oneOf" => Constraint::OneOf(nodes()?),
        "not" => Constraint::Not(Box::new(Node::compile(value, patterns))),
        "pattern" => Constraint::Pattern(patterns.get(value.as_str()?)),
        _ => return None,
    })
}
