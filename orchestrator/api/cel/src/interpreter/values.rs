//! CEL values: conversion to and from JSON, field access, and value types that the library lacks.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, FixedOffset, SecondsFormat, TimeDelta};
use kube_cel::cel::Value;
use kube_cel::cel::objects::{Key, KeyRef, Map, Opaque, OptionalValue};
use serde_json::Value as Json;

use super::{EvaluationError, no_overload};

/// The result of `type(x)`.
#[derive(Debug, PartialEq, Eq)]
struct Type(String);

impl Opaque for Type {
    fn runtime_type_name(&self) -> &'static str {
        "type"
    }
}

const TIMESTAMP: &str = "google.protobuf.Timestamp";
const DURATION: &str = "google.protobuf.Duration";

/// Returns the type value for a CEL type name.
pub(super) fn type_named(name: &str) -> Option<Value> {
    let simple = "int uint double bool string bytes list map null_type type optional_type";
    let is_type = simple.split(' ').chain([TIMESTAMP, DURATION]).any(|type_name| type_name == name);
    is_type.then(|| Value::Opaque(Arc::new(Type(name.to_owned()))))
}

pub(super) fn type_of(value: &Value) -> Value {
    let name = match value {
        Value::Float(_) => "double".to_owned(),
        Value::Null => "null_type".to_owned(),
        Value::Timestamp(_) => TIMESTAMP.to_owned(),
        Value::Duration(_) => DURATION.to_owned(),
        Value::Opaque(opaque) => opaque.runtime_type_name().to_owned(),
        other => other.type_of().to_string(),
    };
    Value::Opaque(Arc::new(Type(name)))
}

pub(crate) fn optional(value: Option<Value>) -> Value {
    Value::Opaque(Arc::new(value.map_or_else(OptionalValue::none, OptionalValue::of)))
}

/// Returns the content of an optional, or `None` if the value is not an optional.
pub(super) fn as_optional(value: &Value) -> Option<Option<&Value>> {
    let Value::Opaque(opaque) = value else { return None };
    opaque.downcast_ref::<OptionalValue>().map(OptionalValue::value)
}

pub(crate) fn map(entries: HashMap<Key, Value>) -> Value {
    Value::Map(Map { map: Arc::new(entries) })
}

/// Returns a map's entries sorted by key, so that evaluation is deterministic.
pub(crate) fn entries(map: &Map) -> Vec<(&Key, &Value)> {
    let mut entries: Vec<_> = map.map.iter().collect();
    entries.sort_unstable_by_key(|(key, _)| *key);
    entries
}

pub(super) fn key(value: Value) -> Result<Key, EvaluationError> {
    value.try_into().or_else(|_| no_overload())
}

/// Looks up a field by its possibly escaped CEL name.
pub(super) fn field<'a>(map: &'a Map, name: &str) -> Option<&'a Value> {
    map.get(&KeyRef::String(name)).or_else(|| map.get(&KeyRef::String(&unescaped(name))))
}

/// Unescapes a property name written as `x__dash__y`, as `__namespace__`, or in backticks.
pub(super) fn unescaped(name: &str) -> String {
    const ESCAPES: [(&str, &str); 4] =
        [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];
    const RESERVED: &str = "true false null in as break const continue else for function if \
                            import let loop package namespace return var void while";
    let strip_around = |mark: &str| name.strip_prefix(mark)?.strip_suffix(mark);
    let word =
        strip_around("__").filter(|word| RESERVED.split(' ').any(|reserved| reserved == *word));
    if let Some(word) = word.or_else(|| strip_around("`")) {
        return word.to_owned();
    }
    let mut plain = String::new();
    let mut rest = name;
    while let Some(first) = rest.chars().next() {
        let character = &rest[..first.len_utf8()];
        let escape = ESCAPES.into_iter().find(|(escape, _)| rest.starts_with(escape));
        let (written, replacement) = escape.unwrap_or((character, character));
        plain.push_str(replacement);
        rest = &rest[written.len()..];
    }
    plain
}

/// Converts JSON without a schema. A number becomes an `int` if it is written as an integer.
pub(crate) fn from_json(json: &Json) -> Value {
    match json {
        Json::Null => Value::Null,
        Json::Bool(truth) => Value::Bool(*truth),
        Json::Number(number) => number
            .as_i64()
            .map_or_else(|| Value::Float(number.as_f64().unwrap_or(f64::NAN)), Value::Int),
        Json::String(text) => text.as_str().into(),
        Json::Array(items) => Value::List(Arc::new(items.iter().map(from_json).collect())),
        Json::Object(fields) => map(fields
            .iter()
            .map(|(name, field)| (name.as_str().into(), from_json(field)))
            .collect()),
    }
}

pub(crate) fn to_json(value: &Value) -> Result<Json, EvaluationError> {
    /// Maximum nesting depth of a result: slightly below the recursion limit of the JSON parser in the parent process.
    const DEPTH_MAX: usize = 120;
    to_json_within(value, DEPTH_MAX)
}

fn to_json_within(value: &Value, depth_left: usize) -> Result<Json, EvaluationError> {
    let depth_left = depth_left.checked_sub(1).ok_or(EvaluationError::NestedTooDeeply)?;
    Ok(match value {
        Value::Null => Json::Null,
        Value::Bool(truth) => (*truth).into(),
        Value::Int(number) => (*number).into(),
        Value::UInt(number) => (*number).into(),
        Value::Float(number) => (*number).into(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => STANDARD.encode(&**bytes).into(),
        Value::Timestamp(time) => format_time(time).into(),
        Value::Duration(length) => format_duration(*length).into(),
        Value::List(items) => {
            items.iter().map(|item| to_json_within(item, depth_left)).collect::<Result<_, _>>()?
        }
        Value::Map(map) => {
            let field =
                |(key, item): (&Key, _)| Ok((key.to_string(), to_json_within(item, depth_left)?));
            Json::Object(
                entries(map).into_iter().map(field).collect::<Result<_, EvaluationError>>()?,
            )
        }
        Value::Opaque(_) | Value::Function(..) => match as_optional(value) {
            Some(inner) => to_json_within(inner.unwrap_or(&Value::Null), depth_left)?,
            None => return Err(EvaluationError::NotJson),
        },
    })
}

pub(super) fn format_time(time: &DateTime<FixedOffset>) -> String {
    time.to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

pub(super) fn format_duration(length: TimeDelta) -> String {
    format!("{}s", length.as_seconds_f64())
}

/// Parses a Go duration such as `1h30m` or `-1.5s`. With `loose`, also accepts `2d` and `3 weeks`, as the schema format
/// does.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "`scale` is a power of ten, and `sign` is 1 or -1"
)]
pub(crate) fn parse_duration(text: &str, loose: bool) -> Option<TimeDelta> {
    const SECOND: i128 = 1_000_000_000;
    // Each unit's exact names, the prefixes of its loose names, and its length in nanoseconds.
    const UNITS: [(&str, &str, i128); 8] = [
        ("ns", "nano", 1),
        ("us µs μs", "micro", 1000),
        ("ms", "milli", 1_000_000),
        ("s", "sec", SECOND),
        ("m", "min", 60 * SECOND),
        ("h", "hour hr", 3600 * SECOND),
        ("", "d", 86_400 * SECOND),
        ("", "w", 604_800 * SECOND),
    ];
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(TimeDelta::zero());
    }
    let is_numeral = |character: char| character.is_ascii_digit() || character == '.';
    let mut nanoseconds: i128 = 0;
    loop {
        let (number, remainder) = rest.split_at(rest.find(|character| !is_numeral(character))?);
        let (unit, remainder) =
            remainder.split_at(remainder.find(is_numeral).unwrap_or(remainder.len()));
        let unit = if loose { unit.trim() } else { unit };
        let (.., unit_nanoseconds) = UNITS.into_iter().find(|(exact, prefixes, _)| {
            exact.split_whitespace().any(|name| name == unit)
                || loose && prefixes.split(' ').any(|name| unit.starts_with(name))
        })?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
        let scale = 10_i128.checked_pow(fraction.len().try_into().ok()?)?;
        nanoseconds = nanoseconds.checked_add(digits.checked_mul(unit_nanoseconds)? / scale)?;
        rest = remainder;
        if rest.is_empty() {
            return Some(TimeDelta::nanoseconds((sign * nanoseconds).try_into().ok()?));
        }
    }
}
