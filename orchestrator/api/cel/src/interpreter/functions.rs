//! Evaluation of CEL function calls. A function is implemented here if the CEL library lacks it, if the library's
//! version deviates from the CEL specification, or if it is called so often that the library's copying of arguments is
//! too slow.

use chrono::{DateTime, FixedOffset};
use kube_cel::cel::Value;
use kube_cel::cel::common::ast::{CallExpr, Expr};

use super::macros::Macro;
use super::operators::is_operator;
use super::{EvaluationError, Interpreter, Outcome, Scope, authorizer, no_overload, values};

/// Functions that the interpreter implements itself, because the CEL library does not provide them.
const EXTRA_FUNCTIONS: [&str; 5] = ["type", "dyn", "bool", "optional.unwrap", "unwrapOpt"];

impl Interpreter {
    pub(super) fn has_function(&self, function: &str) -> bool {
        EXTRA_FUNCTIONS.contains(&function)
            || authorizer::METHODS.contains(&function)
            || self.library_has(function)
    }

    /// Returns the qualified name, such as `sets.contains`, if the call is to a namespaced function rather than a
    /// method.
    pub(super) fn find_qualified_name(&self, call: &CallExpr) -> Option<String> {
        let Expr::Ident(prefix) = &call.target.as_ref()?.expr else { return None };
        Some(format!("{prefix}.{}", call.func_name)).filter(|name| self.has_function(name))
    }
}

impl Scope<'_> {
    /// Evaluates a call: an operator, a macro, an authorizer method, a function implemented here or, failing those, a
    /// function of the CEL library.
    pub(super) fn call(&mut self, call: &CallExpr) -> Outcome {
        let name = call.func_name.as_str();
        if is_operator(name) {
            return self.apply_operator(name, &call.args);
        }
        if let Some(macro_call) = Macro::from_call(call) {
            return self.expand(&macro_call);
        }
        let (this, qualified) =
            match call.target.as_ref().map(|target| self.evaluate(target)).transpose() {
                Ok(this) => (this, None),
                // A target that is no value may be a namespace, as in `sets.contains`.
                Err(error) => {
                    (None, Some(self.interpreter.find_qualified_name(call).ok_or(error)?))
                }
            };
        // `or` and `orValue` evaluate their argument only if the optional is empty.
        let optional_receiver = this.as_ref().and_then(values::as_optional);
        match (name, optional_receiver, call.args.as_slice()) {
            ("orValue", Some(Some(inner)), [_]) => return Ok(inner.clone()),
            ("or", Some(Some(inner)), [_]) => return Ok(values::optional(Some(inner.clone()))),
            ("or" | "orValue", Some(None), [other]) => return self.evaluate(other),
            _ => {}
        }
        let arguments = call.args.iter().map(|argument| self.evaluate(argument));
        let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
        let name = qualified.as_deref().unwrap_or(name);
        if let (Some(authorizer), Some(this)) = (&mut self.authorizer, &this)
            && let Some(outcome) = authorizer.call(name, this, &arguments)
        {
            return outcome;
        }
        let operands: Vec<&Value> = this.iter().chain(&arguments).collect();
        let builtin = self.call_builtin(name, &operands).or_else(|| convert(name, &operands));
        builtin.unwrap_or_else(|| self.interpreter.call(name, this.as_ref(), &arguments))
    }

    /// Calls a function that is implemented here. Returns `None` if it is left to the library.
    fn call_builtin(&self, name: &str, operands: &[&Value]) -> Option<Outcome> {
        let size = |size: usize| Value::Int(size.try_into().unwrap_or(i64::MAX));
        Some(Ok(match (name, operands) {
            ("size", [Value::String(text)]) => size(text.chars().count()),
            ("size", [Value::List(items)]) => size(items.len()),
            ("size", [Value::Map(map)]) => size(map.map.len()),
            ("size", [Value::Bytes(bytes)]) => size(bytes.len()),
            ("contains", [Value::String(text), Value::String(part)]) => {
                text.contains(&**part).into()
            }
            ("startsWith", [Value::String(text), Value::String(part)]) => {
                text.starts_with(&**part).into()
            }
            ("endsWith", [Value::String(text), Value::String(part)]) => {
                text.ends_with(&**part).into()
            }
            ("matches", [Value::String(text), Value::String(pattern)]) => {
                return Some(
                    self.interpreter
                        .compile_pattern(pattern)
                        .map(|regex| regex.is_match(text).into()),
                );
            }
            ("size" | "contains", _) => return Some(no_overload()),
            ("hasValue", [operand]) => values::as_optional(operand)?.is_some().into(),
            ("value", [operand]) => values::as_optional(operand)??.clone(),
            ("optional.of", [operand]) => values::optional(Some((*operand).clone())),
            ("optional.unwrap" | "unwrapOpt", [Value::List(items)]) => {
                let inner: Option<Vec<_>> = items.iter().map(values::as_optional).collect();
                inner?.into_iter().flatten().cloned().collect::<Vec<_>>().into()
            }
            (_, [Value::Timestamp(time), Value::String(zone)]) if name.starts_with("get") => {
                let local_time = to_zone(time, zone);
                return Some(
                    local_time.and_then(|time| self.interpreter.call(name, Some(&time), &[])),
                );
            }
            _ => return None,
        }))
    }
}

/// Calls a type conversion function, such as `string(x)`. Returns `None` if the call is left to the library.
fn convert(name: &str, operands: &[&Value]) -> Option<Outcome> {
    let [value] = operands else { return None };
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
        ("string", Value::Timestamp(time)) => Some(values::format_time(time).into()),
        ("string", Value::Duration(length)) => Some(values::format_duration(*length).into()),
        ("int", Value::Timestamp(time)) => Some(time.timestamp().into()),
        ("duration", Value::String(text)) => {
            values::parse_duration(text, false).map(Value::Duration)
        }
        ("timestamp", Value::Int(seconds)) => {
            DateTime::from_timestamp(*seconds, 0).map(|time| Value::Timestamp(time.fixed_offset()))
        }
        _ => return None,
    };
    Some(converted.ok_or_else(|| EvaluationError::Conversion(name.to_owned())))
}

fn to_zone(time: &DateTime<FixedOffset>, zone: &str) -> Outcome {
    let offset: Result<FixedOffset, _> = if zone == "UTC" { "+00:00" } else { zone }.parse();
    let offset = offset.map_err(|_| EvaluationError::TimeZone(zone.to_owned()))?;
    Ok(Value::Timestamp(time.with_timezone(&offset)))
}
