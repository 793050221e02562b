//! Evaluation of the CEL macros that bind variables, such as `all` and `map`. The parser expands some of them into
//! comprehensions (loops), and leaves the others as ordinary function calls.

use std::collections::HashMap;
use std::sync::Arc;

use kube_cel::cel::common::ast::{CallExpr, ComprehensionExpr, Expr};
use kube_cel::cel::{IdedExpr, Value};

use super::operators::compare;
use super::{EvaluationError, Outcome, Scope, no_overload, values};

/// A call expression recognized as a macro.
pub(super) struct Macro<'a> {
    name: &'a str,
    pub(super) target: &'a IdedExpr,
    pub(super) variable_names: Vec<&'a str>,
    pub(super) filter: Option<&'a IdedExpr>,
    pub(super) body: &'a IdedExpr,
}

/// An item of a list or map, with the value of a macro's body for it.
struct EvaluatedItem<'a> {
    /// The index or the map key.
    key: Value,
    value: &'a Value,
    result: Value,
}

impl<'a> Macro<'a> {
    /// Recognizes the macros that the parser leaves as calls: `cel.bind(variable, value, body)` and
    /// `target.name(variables.., [filter,] body)`. Returns `None` for any other call.
    pub(super) fn from_call(call: &'a CallExpr) -> Option<Self> {
        let name = call.func_name.as_str();
        if let ("bind", Some(namespace), [variable, target, body]) =
            (name, &call.target, &call.args[..])
            && let (Expr::Ident(namespace), Expr::Ident(variable)) =
                (&namespace.expr, &variable.expr)
            && namespace == "cel"
        {
            return Some(Self { name, target, variable_names: vec![variable], filter: None, body });
        }
        let variable_count = match (name, call.args.len()) {
            ("sortBy" | "optMap" | "optFlatMap", 2) => 1,
            ("all" | "exists" | "exists_one" | "existsOne", 3)
            | ("transformList" | "transformMap" | "transformMapEntry", 3 | 4) => 2,
            _ => return None,
        };
        let (names, rest) = call.args.split_at(variable_count);
        let (body, filter) = rest.split_last()?;
        let variable_names = names.iter().map(|argument| match &argument.expr {
            Expr::Ident(name) => Some(name.as_str()),
            _ => None,
        });
        let target = call.target.as_deref()?;
        let variable_names = variable_names.collect::<Option<_>>()?;
        Some(Self { name, target, variable_names, filter: filter.first(), body })
    }
}

impl Scope<'_> {
    /// Evaluates the loop that the parser generates for a standard macro, such as `all` or `map`. The accumulator and
    /// the current item are temporary `(name, value)` entries of `locals`.
    pub(super) fn evaluate_comprehension(&mut self, expression: &ComprehensionExpr) -> Outcome {
        let items = match self.evaluate(&expression.iter_range)? {
            Value::List(items) => items,
            Value::Map(map) => {
                Arc::new(values::entries(&map).into_iter().map(|(key, _)| key.into()).collect())
            }
            _ => return no_overload(),
        };
        let initial = self.evaluate(&expression.accu_init);
        let accumulator_slot = self.locals.len();
        let item_slot = accumulator_slot + 1;
        self.locals.extend([
            (expression.accu_var.clone(), initial),
            (expression.iter_var.clone(), Ok(Value::Null)),
        ]);
        for item in items.iter() {
            if self.evaluate_bool(&expression.loop_cond) == Ok(false) {
                break;
            }
            self.locals[item_slot].1 = Ok(item.clone());
            self.locals[accumulator_slot].1 = self.evaluate(&expression.loop_step);
        }
        let result = self.evaluate(&expression.result);
        self.locals.truncate(accumulator_slot);
        result
    }

    /// Evaluates a macro. `bind`, `optMap` and `optFlatMap` run their body for a single value, which has no key. The
    /// others run it for each index and item of a list, or each key and value of a map.
    pub(super) fn expand(&mut self, macro_call: &Macro<'_>) -> Outcome {
        let target = self.evaluate(macro_call.target)?;
        if macro_call.name == "bind" {
            return self
                .evaluate_body(macro_call, &Value::Null, &target)?
                .map_or_else(no_overload, Ok);
        }
        if macro_call.name.starts_with("opt") {
            let Some(inner) = values::as_optional(&target).map_or_else(no_overload, Ok)? else {
                return Ok(target);
            };
            let result = self.evaluate_body(macro_call, &Value::Null, inner)?;
            return Ok(match result {
                Some(result) if macro_call.name == "optFlatMap" => result,
                result => values::optional(result),
            });
        }
        let pairs: Vec<(Value, &Value)> = match &target {
            Value::List(items) => (0..).map(Value::Int).zip(items.iter()).collect(),
            Value::Map(map) => {
                values::entries(map).into_iter().map(|(key, value)| (key.into(), value)).collect()
            }
            _ => return no_overload(),
        };
        if matches!(macro_call.name, "all" | "exists") {
            return self.quantify(macro_call, &pairs);
        }
        let mut items = Vec::new();
        for (key, value) in pairs {
            if let Some(result) = self.evaluate_body(macro_call, &key, value)? {
                items.push(EvaluatedItem { key, value, result });
            }
        }
        collect_result(macro_call.name, items)
    }

    /// Evaluates `all` or `exists`. An item that determines the result overrides errors from other items.
    fn quantify(&mut self, macro_call: &Macro<'_>, pairs: &[(Value, &Value)]) -> Outcome {
        let decisive = macro_call.name == "exists";
        let mut otherwise = Ok(Value::Bool(!decisive));
        for (key, value) in pairs {
            match self.evaluate_body(macro_call, key, value) {
                Ok(Some(Value::Bool(truth))) if truth == decisive => return Ok(truth.into()),
                Ok(Some(Value::Bool(_))) => {}
                Ok(_) => otherwise = no_overload(),
                Err(error) => otherwise = Err(error),
            }
        }
        otherwise
    }

    /// Evaluates the macro body for one item, or returns `None` if the filter excludes it. If the macro declares only
    /// one variable, it is bound to the item's value.
    fn evaluate_body(
        &mut self,
        macro_call: &Macro<'_>,
        key: &Value,
        value: &Value,
    ) -> Result<Option<Value>, EvaluationError> {
        let outer_locals = self.locals.len();
        let bound = macro_call.variable_names.iter().rev().zip([value, key]);
        self.locals.extend(bound.map(|(name, operand)| ((*name).to_owned(), Ok(operand.clone()))));
        let is_included = macro_call.filter.map_or(Ok(true), |filter| self.evaluate_bool(filter));
        let result = is_included.and_then(|is_included| {
            is_included.then(|| self.evaluate(macro_call.body)).transpose()
        });
        self.locals.truncate(outer_locals);
        result
    }
}

/// Builds a macro's result from the results of its body.
fn collect_result(name: &str, mut items: Vec<EvaluatedItem<'_>>) -> Outcome {
    match name {
        "transformList" => Ok(items.into_iter().map(|item| item.result).collect::<Vec<_>>().into()),
        "transformMap" => {
            let entries = items.into_iter().map(|item| Ok((values::key(item.key)?, item.result)));
            entries.collect::<Result<_, EvaluationError>>().map(values::map)
        }
        "transformMapEntry" => {
            let mut merged = HashMap::new();
            for item in items {
                let Value::Map(entries) = item.result else { return no_overload() };
                for (key, value) in entries.map.iter() {
                    if merged.insert(key.clone(), value.clone()).is_some() {
                        return Err(EvaluationError::DuplicateKey(key.clone()));
                    }
                }
            }
            Ok(values::map(merged))
        }
        "sortBy" => {
            // Fails unless the sort keys are comparable.
            for item in &items {
                compare(&item.result, &items[0].result)?;
            }
            items.sort_by(|left, right| {
                compare(&left.result, &right.result).unwrap_or(std::cmp::Ordering::Equal)
            });
            Ok(items.into_iter().map(|item| item.value.clone()).collect::<Vec<_>>().into())
        }
        // `exists_one` and `existsOne` remain.
        _ if items.iter().any(|item| !matches!(item.result, Value::Bool(_))) => no_overload(),
        _ => Ok((items.iter().filter(|item| item.result == Value::Bool(true)).count() == 1).into()),
    }
}
