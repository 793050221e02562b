//! CEL values: conversion to and from JSON, field access, and value types that the library lacks.

use std::collections::HashMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chrono::{DateTime, FixedOffset, SecondsFormat, TimeDelta};
use kube_cel::cel::Value;
use kube_cel::cel::objects::{Key, KeyRef, Map, Opaque, OptionalValue};
use serde_json::Value as Json;

use super::no_overload;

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
    let known = simple.split(' ').chain([TIMESTAMP, DURATION]).any(|it| it == name);
    known.then(|| Value::Opaque(Arc::new(Type(name.to_owned()))))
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

pub(super) fn key(value: Value) -> Result<Key, String> {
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
    let between = |mark: &str| name.strip_prefix(mark)?.strip_suffix(mark);
    let word = between("__").filter(|word| RESERVED.split(' ').any(|it| it == *word));
    if let Some(word) = word.or_else(|| between("`")) {
        return word.to_owned();
    }
    let (mut plain, mut rest) = (String::new(), name);
    while let Some(first) = rest.chars().next() {
        let itself = &rest[..first.len_utf8()];
        let escape = ESCAPES.into_iter().find(|(escape, _)| rest.starts_with(escape));
        let (written, meant) = escape.unwrap_or((itself, itself));
        plain.push_str(meant);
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
        Json::Object(fields) => {
            map(fields.iter().map(|(name, it)| (name.as_str().into(), from_json(it))).collect())
        }
    }
}

pub(crate) fn to_json(value: &Value) -> Result<Json, String> {
    /// Maximum nesting depth of a result: slightly below the recursion limit of the JSON parser in the parent process.
    const DEPTH_MAX: usize = 120;
    json_within(value, DEPTH_MAX)
}

fn json_within(value: &Value, depth: usize) -> Result<Json, String> {
    let depth = depth.checked_sub(1).ok_or("the value is nested too deeply")?;
    Ok(match value {
        Value::Null => Json::Null,
        Value::Bool(truth) => (*truth).into(),
        Value::Int(number) => (*number).into(),
        Value::UInt(number) => (*number).into(),
        Value::Float(number) => (*number).into(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => STANDARD.encode(&**bytes).into(),
        Value::Timestamp(time) => time_text(time).into(),
        Value::Duration(length) => duration_text(*length).into(),
        Value::List(items) => {
            items.iter().map(|it| json_within(it, depth)).collect::<Result<_, _>>()?
        }
        Value::Map(map) => {
            let field = |(key, it): (&Key, _)| Ok((key.to_string(), json_within(it, depth)?));
            Json::Object(entries(map).into_iter().map(field).collect::<Result<_, String>>()?)
        }
        Value::Opaque(_) | Value::Function(..) => match as_optional(value) {
            Some(inner) => json_within(inner.unwrap_or(&Value::Null), depth)?,
            None => return Err("the value's type cannot be converted to JSON".to_owned()),
        },
    })
}

pub(super) fn time_text(time: &DateTime<FixedOffset>) -> String {
    time.to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

pub(super) fn duration_text(length: TimeDelta) -> String {
    format!("{}s", length.as_seconds_f64())
}

/// Parses a Go duration such as `1h30m` or `-1.5s`. With `loose`, also accepts `2d` and `3 weeks`, as the schema format does.
#[allow(
    clippy::arithmetic_side_effects,
    reason = "`scale` is a power of ten, and `sign` is 1 or -1"
)]
pub(crate) fn duration(text: &str, loose: bool) -> Option<TimeDelta> {
    const SECOND: i128 = 1_000_000_000;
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
        let (number, behind) = rest.split_at(rest.find(|it| !is_numeral(it))?);
        let (unit, behind) = behind.split_at(behind.find(is_numeral).unwrap_or(behind.len()));
        let unit = if loose { unit.trim() } else { unit };
        let (.., each) = UNITS.into_iter().find(|(exact, beginnings, _)| {
            exact.split_whitespace().any(|it| it == unit)
                || loose && beginnings.split(' ').any(|it| unit.starts_with(it))
        })?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits: i128 = format!("{whole}{fraction}").parse().ok()?;
        let scale = 10_i128.checked_pow(fraction.len().try_into().ok()?)?;
        nanoseconds = nanoseconds.checked_add(digits.checked_mul(each)? / scale)?;
        rest = behind;
        if rest.is_empty() {
            return Some(TimeDelta::nanoseconds((sign * nanoseconds).try_into().ok()?));
        }
    }
}
