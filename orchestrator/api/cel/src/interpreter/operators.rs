//! CEL operators. Arithmetic is delegated to the library.

use std::cmp::Ordering;
use std::sync::Arc;

use kube_cel::cel::common::ast::{Expr, operators as op};
use kube_cel::cel::{IdedExpr, Value};

use super::{Outcome, Scope, error_message, no_overload, values};

/// Whether a function name denotes an operator. The parser gives operators names that are not valid identifiers.
pub(super) fn is_operator(name: &str) -> bool {
    name.contains(|it: char| !it.is_ascii_alphanumeric() && it != '_')
}

impl Scope<'_> {
    #[allow(clippy::arithmetic_side_effects, reason = "the range of durations is symmetric")]
    pub(super) fn operator(&mut self, name: &str, operands: &[IdedExpr]) -> Outcome {
        match (name, operands) {
            (op::CONDITIONAL, [condition, then, otherwise]) => {
                let chosen = if self.truth(condition)? { then } else { otherwise };
                self.value(chosen)
            }
            (op::LOGICAL_AND | op::LOGICAL_OR, [left, right]) => {
                let decisive = name == op::LOGICAL_OR;
                let left = self.truth(left);
                if left == Ok(decisive) || self.truth(right)? == decisive {
                    return Ok(decisive.into());
                }
                left.map(Value::Bool)
            }
            (op::LOGICAL_NOT, [operand]) => Ok((!self.truth(operand)?).into()),
            (op::NOT_STRICTLY_FALSE, [operand]) => Ok(self.truth(operand).unwrap_or(true).into()),
            (op::NEGATE, [operand]) => match self.value(operand)? {
                Value::Int(number) => Ok(number.checked_neg().ok_or("integer overflow")?.into()),
                Value::Float(number) => Ok(Value::Float(-number)),
                Value::Duration(length) => Ok(Value::Duration(-length)),
                _ => no_overload(),
            },
            (_, [left, right]) => {
                let left = match &left.expr {
                    Expr::Ident(it) if name == op::ADD && it.starts_with('@') => {
                        self.take_accumulator(it)
                    }
                    _ => self.value(left),
                }?;
                let right = self.value(right)?;
                self.binary(name, left, right)
            }
            _ => no_overload(),
        }
    }

    /// Moves a macro's accumulator out of its variable, so that `+` can append to it without copying. The result of `+` becomes the new
    /// accumulator.
    fn take_accumulator(&mut self, name: &str) -> Outcome {
        let local = self.locals.iter_mut().rfind(|(local, _)| local == name);
        local.map_or_else(no_overload, |(_, it)| std::mem::replace(it, Ok(Value::Null)))
    }

    #[allow(clippy::arithmetic_side_effects, reason = "the operators of CEL values return errors")]
    fn binary(&self, name: &str, left: Value, right: Value) -> Outcome {
        let computed = match name {
            op::EQUALS => return Ok(self.equal(&left, &right).into()),
            op::NOT_EQUALS => return Ok((!self.equal(&left, &right)).into()),
            op::LESS => return Ok(order(&left, &right)?.is_lt().into()),
            op::LESS_EQUALS => return Ok(order(&left, &right)?.is_le().into()),
            op::GREATER => return Ok(order(&left, &right)?.is_gt().into()),
            op::GREATER_EQUALS => return Ok(order(&left, &right)?.is_ge().into()),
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
        computed.map_err(|error| error_message(&error))
    }

    fn contains(&self, all: &Value, one: Value) -> Result<bool, String> {
        match all {
            Value::List(items) => Ok(items.iter().any(|it| self.equal(it, &one))),
            Value::Map(map) => Ok(values::key(one).is_ok_and(|key| map.get(&key).is_some())),
            _ => no_overload(),
        }
    }

    /// CEL equality. Lists whose schema list type is `set` or `map` are compared regardless of order.
    pub(crate) fn equal(&self, left: &Value, right: &Value) -> bool {
        match (left, right) {
            (Value::List(left), Value::List(right)) => {
                let is_unordered = |it| self.unordered.contains(&Arc::as_ptr(it));
                let within = |some: &[Value], all: &[Value]| {
                    some.iter().all(|one| all.iter().any(|it| self.equal(one, it)))
                };
                left.len() == right.len()
                    && if is_unordered(left) || is_unordered(right) {
                        left == right || within(left, right) && within(right, left)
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
}

pub(super) fn order(left: &Value, right: &Value) -> Result<Ordering, String> {
    match (left, right) {
        (Value::Bytes(left), Value::Bytes(right)) => Ok(left.cmp(right)),
        (Value::Null, _) => no_overload(),
        _ => left.partial_cmp(right).map_or_else(no_overload, Ok),
    }
}

/// Evaluates `a[b]`, `a[?b]` and `a.?b`. Indexing an optional yields an optional.
fn index(operator: &str, all: &Value, at: &Value) -> Outcome {
    let inner = values::as_optional(all);
    let found = match (inner.unwrap_or(Some(all)), at) {
        (None | Some(Value::Null), _) => None,
        (Some(Value::Map(map)), Value::String(name)) if operator == op::OPT_SELECT => {
            values::field(map, name)
        }
        (Some(Value::Map(map)), key) => map.get(&values::key(key.clone())?),
        (Some(Value::List(items)), Value::Int(at)) => {
            usize::try_from(*at).ok().and_then(|at| items.get(at))
        }
        (Some(Value::List(items)), Value::UInt(at)) => {
            usize::try_from(*at).ok().and_then(|at| items.get(at))
        }
        _ => return no_overload(),
    };
    if inner.is_some() || operator != op::INDEX {
        return Ok(values::optional(found.cloned()));
    }
    let missing = if matches!(all, Value::List(_)) { "index out of bounds" } else { "no such key" };
    match found {
        Some(found) => Ok(found.clone()),
        None => Err(format!("{missing}: {}", values::key(at.clone())?)),
    }
}
