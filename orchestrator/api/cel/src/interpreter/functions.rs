//! Evaluation of CEL function calls. A function is implemented here if the CEL library lacks it, if the library's version deviates from the
//! CEL specification, or if it is called so often that the library's copying of arguments is too slow.

use chrono::{DateTime, FixedOffset};
use kube_cel::cel::Value;
use kube_cel::cel::common::ast::{CallExpr, Expr};

use super::macros::Macro;
use super::operators::is_operator;
use super::{Interpreter, Outcome, Scope, authorizer, no_overload, values};

/// Functions that the library does not provide.
const EXTRA_FUNCTIONS: [&str; 5] = ["type", "dyn", "bool", "optional.unwrap", "unwrapOpt"];

impl Interpreter {
    pub(super) fn has_function(&self, function: &str) -> bool {
        EXTRA_FUNCTIONS.contains(&function)
            || authorizer::METHODS.contains(&function)
            || self.has(function)
    }

    /// Returns the qualified name, such as `sets.contains`, if the call is to a namespaced function rather than a method.
    pub(super) fn qualified(&self, call: &CallExpr) -> Option<String> {
        let Expr::Ident(prefix) = &call.target.as_ref()?.expr else { return None };
        Some(format!("{prefix}.{}", call.func_name)).filter(|name| self.has_function(name))
    }
}

impl Scope<'_> {
    pub(super) fn call(&mut self, call: &CallExpr) -> Outcome {
        let name = call.func_name.as_str();
        if is_operator(name) {
            return self.operator(name, &call.args);
        }
        if let Some(it) = Macro::of(call) {
            return self.expand(&it);
        }
        let (this, qualified) = match call.target.as_ref().map(|it| self.value(it)).transpose() {
            Ok(this) => (this, None),
            Err(error) => (None, Some(self.language.qualified(call).ok_or(error)?)),
        };
        let inner = this.as_ref().and_then(values::as_optional);
        match (name, inner, call.args.as_slice()) {
            ("orValue", Some(Some(inner)), [_]) => return Ok(inner.clone()),
            ("or", Some(Some(inner)), [_]) => return Ok(values::optional(Some(inner.clone()))),
            ("or" | "orValue", Some(None), [other]) => return self.value(other),
            _ => {}
        }
        let arguments = call.args.iter().map(|it| self.value(it));
        let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
        let name = qualified.as_deref().unwrap_or(name);
        if let (Some(authorizer), Some(this)) = (&mut self.authorizer, &this)
            && let Some(outcome) = authorizer.call(name, this, &arguments)
        {
            return outcome;
        }
        let all: Vec<&Value> = this.iter().chain(&arguments).collect();
        let ours = self.function(name, &all).or_else(|| conversion(name, &all));
        ours.unwrap_or_else(|| self.language.call(name, this.as_ref(), &arguments))
    }

    fn function(&self, name: &str, all: &[&Value]) -> Option<Outcome> {
        let size = |size: usize| Value::Int(size.try_into().unwrap_or(i64::MAX));
        Some(Ok(match (name, all) {
            ("size", [Value::String(text)]) => size(text.chars().count()),
            ("size", [Value::List(items)]) => size(items.len()),
            ("size", [Value::Map(map)]) => size(map.map.len()),
            ("size", [Value::Bytes(bytes)]) => size(bytes.len()),
            ("contains", [Value::String(a), Value::String(b)]) => a.contains(&**b).into(),
            ("startsWith", [Value::String(a), Value::String(b)]) => a.starts_with(&**b).into(),
            ("endsWith", [Value::String(a), Value::String(b)]) => a.ends_with(&**b).into(),
            ("matches", [Value::String(text), Value::String(pattern)]) => {
                return Some(self.language.pattern(pattern).map(|it| it.is_match(text).into()));
            }
            ("size" | "contains", _) => return Some(no_overload()),
            ("hasValue", [it]) => values::as_optional(it)?.is_some().into(),
            ("value", [it]) => values::as_optional(it)??.clone(),
            ("optional.of", [it]) => values::optional(Some((*it).clone())),
            ("optional.unwrap" | "unwrapOpt", [Value::List(items)]) => {
                let inner: Option<Vec<_>> = items.iter().map(values::as_optional).collect();
                inner?.into_iter().flatten().cloned().collect::<Vec<_>>().into()
            }
            (_, [Value::Timestamp(time), Value::String(zone)]) if name.starts_with("get") => {
                let there = in_zone(time, zone);
                return Some(there.and_then(|it| self.language.call(name, Some(&it), &[])));
            }
            _ => return None,
        }))
    }
}

fn conversion(name: &str, all: &[&Value]) -> Option<Outcome> {
    let [value] = all else { return None };
    let converted = match (name, value) {
        ("type", _) => Some(values::type_of(value)),
        ("dyn", _)
        | ("bool", Value::Bool(_))
        | ("bytes", Value::Bytes(_))
        | ("duration", Value::Duration(_))
        | ("timestamp", Value::Timestamp(_)) => Some((*value).clone()),
        ("bool", Value::String(text)) => match text.as_str() {
            "1" | "t" | "true" | "TRUE" | "True" => Some(true.into()),
            "0" | "f" | "false" | "FALSE" | "False" => Some(false.into()),
            _ => None,
        },
        ("string", Value::Bool(truth)) => Some(truth.to_string().into()),
        ("string", Value::Timestamp(time)) => Some(values::time_text(time).into()),
        ("string", Value::Duration(length)) => Some(values::duration_text(*length).into()),
        ("int", Value::Timestamp(time)) => Some(time.timestamp().into()),
        ("duration", Value::String(text)) => values::duration(text, false).map(Value::Duration),
        ("timestamp", Value::Int(seconds)) => {
            DateTime::from_timestamp(*seconds, 0).map(|it| Value::Timestamp(it.fixed_offset()))
        }
        _ => return None,
    };
    Some(converted.ok_or_else(|| format!("type conversion error to '{name}'")))
}

fn in_zone(time: &DateTime<FixedOffset>, zone: &str) -> Outcome {
    let offset: Result<FixedOffset, _> = if zone == "UTC" { "+00:00" } else { zone }.parse();
    let offset =
        offset.map_err(|_| format!("time zone {zone:?}: only UTC and offsets are supported"))?;
    Ok(Value::Timestamp(time.with_timezone(&offset)))
}
