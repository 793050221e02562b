//! CEL operators. Arithmetic is delegated to the library.

use std::cmp::Ordering;
use std::sync::Arc;

use kube_cel::cel::common::ast::{Expr, operators as op};
use kube_cel::cel::{IdedExpr, Value};

use super::{EvaluationError, Outcome, Scope, no_overload, values};

/// Whether a function name denotes an operator. The parser gives operators names that are not valid identifiers.
pub(super) fn is_operator(name: &str) -> bool {
    name.contains(|character: char| !character.is_ascii_alphanumeric() && character != '_')
}

impl Scope<'_> {
    /// Evaluates an operator. It evaluates the operands itself, because `?:`, `&&` and `||` short-circuit.
    #[allow(clippy::arithmetic_side_effects, reason = "the range of durations is symmetric")]
    pub(super) fn apply_operator(&mut self, name: &str, operands: &[IdedExpr]) -> Outcome {
        match (name, operands) {
            (op::CONDITIONAL, [condition, then, otherwise]) => {
                let chosen = if self.evaluate_bool(condition)? { then } else { otherwise };
                self.evaluate(chosen)
            }
            (op::LOGICAL_AND | op::LOGICAL_OR, [left, right]) => {
                // One true operand decides `||` and one false operand decides `&&`, even if the other operand is an
                // error.
                let decisive = name == op::LOGICAL_OR;
                let left = self.evaluate_bool(left);
                if left == Ok(decisive) || self.evaluate_bool(right)? == decisive {
                    return Ok(decisive.into());
                }
                left.map(Value::Bool)
            }
            (op::LOGICAL_NOT, [operand]) => Ok((!self.evaluate_bool(operand)?).into()),
            (op::NOT_STRICTLY_FALSE, [operand]) => {
                Ok(self.evaluate_bool(operand).unwrap_or(true).into())
            }
            (op::NEGATE, [operand]) => match self.evaluate(operand)? {
                Value::Int(number) => {
                    Ok(number.checked_neg().ok_or(EvaluationError::Overflow)?.into())
                }
                Value::Float(number) => Ok(Value::Float(-number)),
                Value::Duration(length) => Ok(Value::Duration(-length)),
                _ => no_overload(),
            },
            (_, [left, right]) => {
                let left = match &left.expr {
                    // A macro's accumulator has a name that starts with `@`. Moving it lets `+` append without copying.
                    Expr::Ident(variable) if name == op::ADD && variable.starts_with('@') => {
                        self.take_accumulator(variable)
                    }
                    _ => self.evaluate(left),
                }?;
                let right = self.evaluate(right)?;
                self.apply_binary(name, left, right)
            }
            _ => no_overload(),
        }
    }

    /// Moves a macro's accumulator out of its variable, so that `+` can append to it without copying. The result of `+`
    /// becomes the new accumulator.
    fn take_accumulator(&mut self, name: &str) -> Outcome {
        let local = self.locals.iter_mut().rfind(|(local, _)| local == name);
        local.map_or_else(no_overload, |(_, value)| std::mem::replace(value, Ok(Value::Null)))
    }

    #[allow(clippy::arithmetic_side_effects, reason = "the operators of CEL values return errors")]
    fn apply_binary(&self, name: &str, left: Value, right: Value) -> Outcome {
        let computed = match name {
            op::EQUALS => return Ok(self.equal(&left, &right).into()),
            op::NOT_EQUALS => return Ok((!self.equal(&left, &right)).into()),
            op::LESS => return Ok(compare(&left, &right)?.is_lt().into()),
            op::LESS_EQUALS => return Ok(compare(&left, &right)?.is_le().into()),
            op::GREATER => return Ok(compare(&left, &right)?.is_gt().into()),
            op::GREATER_EQUALS => return Ok(compare(&left, &right)?.is_ge().into()),
            op::IN => return self.contains(&right, left).map(Value::Bool),
            op::INDEX | op::OPT_INDEX | op::OPT_SELECT => return index(name, &left, &right),
            op::ADD => match (left, right) {
                (Value::Bytes(left), Value::Bytes(right)) => {
                    return Ok(Value::Bytes(Arc::new([&left[..], &right[..]].concat())));
                }
                (left, right) => left + right,
            },
            op::SUBSTRACT => left - right,
            op::MULTIPLY => left * right,
            op::DIVIDE => left / right,
            op::MODULO => left % right,
            _ => return no_overload(),
        };
        computed.map_err(EvaluationError::from)
    }

    fn contains(&self, collection: &Value, element: Value) -> Result<bool, EvaluationError> {
        match collection {
            Value::List(items) => Ok(items.iter().any(|item| self.equal(item, &element))),
            Value::Map(map) => Ok(values::key(element).is_ok_and(|key| map.get(&key).is_some())),
            _ => no_overload(),
        }
    }

    /// CEL equality. Lists whose schema list type is `set` or `map` are compared regardless of order.
    pub(crate) fn equal(&self, left: &Value, right: &Value) -> bool {
        match (left, right) {
            (Value::List(left), Value::List(right)) => {
                let is_unordered = |list| self.unordered.contains(&Arc::as_ptr(list));
                left.len() == right.len()
                    && if is_unordered(left) || is_unordered(right) {
                        left == right || self.is_subset(left, right) && self.is_subset(right, left)
                    } else {
                        left.iter().zip(right.iter()).all(|(a, b)| self.equal(a, b))
                    }
            }
            (Value::Map(left), Value::Map(right)) => {
                left.map.len() == right.map.len()
                    && left
                        .map
                        .iter()
                        .all(|(key, a)| right.get(key).is_some_and(|b| self.equal(a, b)))
            }
            _ => left == right,
        }
    }

    fn is_subset(&self, subset: &[Value], superset: &[Value]) -> bool {
        subset.iter().all(|element| superset.iter().any(|item| self.equal(element, item)))
    }
}

pub(super) fn compare(left: &Value, right: &Value) -> Result<Ordering, EvaluationError> {
    match (left, right) {
        (Value::Bytes(left), Value::Bytes(right)) => Ok(left.cmp(right)),
        (Value::Null, _) => no_overload(),
        _ => left.partial_cmp(right).map_or_else(no_overload, Ok),
    }
}

/// Evaluates `a[b]`, `a[?b]` and `a.?b`. Indexing an optional yields an optional.
fn index(operator: &str, collection: &Value, subscript: &Value) -> Outcome {
    let inner = values::as_optional(collection);
    let element = match (inner.unwrap_or(Some(collection)), subscript) {
        (None | Some(Value::Null), _) => None,
        (Some(Value::Map(map)), Value::String(name)) if operator == op::OPT_SELECT => {
            values::field(map, name)
        }
        (Some(Value::Map(map)), key) => map.get(&values::key(key.clone())?),
        (Some(Value::List(items)), Value::Int(position)) => {
            usize::try_from(*position).ok().and_then(|position| items.get(position))
        }
        (Some(Value::List(items)), Value::UInt(position)) => {
            usize::try_from(*position).ok().and_then(|position| items.get(position))
        }
        _ => return no_overload(),
    };
    if inner.is_some() || operator != op::INDEX {
        return Ok(values::optional(element.cloned()));
    }
    if let Some(element) = element {
        return Ok(element.clone());
    }
    let key = values::key(subscript.clone())?;
    match collection {
        Value::List(_) => Err(EvaluationError::IndexOutOfBounds(key)),
        _ => Err(EvaluationError::NoSuchKey(key.to_string())),
    }
}
