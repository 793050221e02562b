//! Evaluation of the CEL macros that bind variables, such as `all` and `map`. The parser expands some of them into comprehensions (loops),
//! and leaves the others as ordinary function calls.

use std::collections::HashMap;
use std::sync::Arc;

use kube_cel::cel::common::ast::{CallExpr, ComprehensionExpr, Expr};
use kube_cel::cel::{IdedExpr, Value};

use super::operators::order;
use super::{Outcome, Scope, no_overload, values};

/// A call expression recognized as a macro.
pub(super) struct Macro<'a> {
    name: &'a str,
    pub(super) target: &'a IdedExpr,
    pub(super) binds: Vec<&'a str>,
    pub(super) filter: Option<&'a IdedExpr>,
    pub(super) body: &'a IdedExpr,
}

impl<'a> Macro<'a> {
    pub(super) fn of(call: &'a CallExpr) -> Option<Self> {
        let name = call.func_name.as_str();
        if let ("bind", Some(namespace), [variable, target, body]) =
            (name, &call.target, &call.args[..])
            && let (Expr::Ident(namespace), Expr::Ident(variable)) =
                (&namespace.expr, &variable.expr)
            && namespace == "cel"
        {
            return Some(Self { name, target, binds: vec![variable], filter: None, body });
        }
        let count = match (name, call.args.len()) {
            ("sortBy" | "optMap" | "optFlatMap", 2) => 1,
            ("all" | "exists" | "exists_one" | "existsOne", 3)
            | ("transformList" | "transformMap" | "transformMapEntry", 3 | 4) => 2,
            _ => return None,
        };
        let (names, rest) = call.args.split_at(count);
        let (body, filter) = rest.split_last()?;
        let binds = names.iter().map(|it| match &it.expr {
            Expr::Ident(name) => Some(name.as_str()),
            _ => None,
        });
        let (target, binds) = (call.target.as_deref()?, binds.collect::<Option<_>>()?);
        Some(Self { name, target, binds, filter: filter.first(), body })
    }
}

impl Scope<'_> {
    pub(super) fn comprehension(&mut self, it: &ComprehensionExpr) -> Outcome {
        let items = match self.value(&it.iter_range)? {
            Value::List(items) => items,
            Value::Map(map) => {
                Arc::new(values::entries(&map).into_iter().map(|(key, _)| key.into()).collect())
            }
            _ => return no_overload(),
        };
        let (start, at) = (self.value(&it.accu_init), self.locals.len());
        self.locals.extend([(it.accu_var.clone(), start), (it.iter_var.clone(), Ok(Value::Null))]);
        for item in items.iter() {
            if self.truth(&it.loop_cond) == Ok(false) {
                break;
            }
            self.locals[at + 1].1 = Ok(item.clone());
            self.locals[at].1 = self.value(&it.loop_step);
        }
        let result = self.value(&it.result);
        self.locals.truncate(at);
        result
    }

    pub(super) fn expand(&mut self, it: &Macro<'_>) -> Outcome {
        let target = self.value(it.target)?;
        if it.name == "bind" {
            return self.body(it, &Value::Null, &target)?.map_or_else(no_overload, Ok);
        }
        if it.name.starts_with("opt") {
            let Some(inner) = values::as_optional(&target).map_or_else(no_overload, Ok)? else {
                return Ok(target);
            };
            let made = self.body(it, &Value::Null, inner)?;
            return Ok(match made {
                Some(made) if it.name == "optFlatMap" => made,
                made => values::optional(made),
            });
        }
        let pairs: Vec<(Value, &Value)> = match &target {
            Value::List(items) => (0..).map(Value::Int).zip(items.iter()).collect(),
            Value::Map(map) => {
                values::entries(map).into_iter().map(|(key, it)| (key.into(), it)).collect()
            }
            _ => return no_overload(),
        };
        if matches!(it.name, "all" | "exists") {
            return self.quantify(it, &pairs);
        }
        let mut made = Vec::new();
        for (key, value) in pairs {
            made.extend(self.body(it, &key, value)?.map(|result| (key, value, result)));
        }
        gather(it.name, made)
    }

    /// Evaluates `all` or `exists`. An item that determines the result overrides errors from other items.
    fn quantify(&mut self, it: &Macro<'_>, pairs: &[(Value, &Value)]) -> Outcome {
        let decisive = it.name == "exists";
        let mut otherwise = Ok(Value::Bool(!decisive));
        for (key, value) in pairs {
            match self.body(it, key, value) {
                Ok(Some(Value::Bool(truth))) if truth == decisive => return Ok(truth.into()),
                Ok(Some(Value::Bool(_))) => {}
                Ok(_) => otherwise = no_overload(),
                Err(error) => otherwise = Err(error),
            }
        }
        otherwise
    }

    /// Evaluates the macro body for one item, or returns `None` if the filter excludes it. A single variable binds to the value.
    fn body(
        &mut self,
        it: &Macro<'_>,
        key: &Value,
        value: &Value,
    ) -> Result<Option<Value>, String> {
        let before = self.locals.len();
        let bound = it.binds.iter().rev().zip([value, key]);
        self.locals.extend(bound.map(|(name, it)| ((*name).to_owned(), Ok(it.clone()))));
        let wanted = it.filter.map_or(Ok(true), |filter| self.truth(filter));
        let made = wanted.and_then(|wanted| wanted.then(|| self.value(it.body)).transpose());
        self.locals.truncate(before);
        made
    }
}

/// Builds a macro's result from the key, value and body result of each item.
fn gather(name: &str, mut made: Vec<(Value, &Value, Value)>) -> Outcome {
    match name {
        "transformList" => Ok(made.into_iter().map(|(.., it)| it).collect::<Vec<_>>().into()),
        "transformMap" => {
            let entries = made.into_iter().map(|(key, _, it)| Ok((values::key(key)?, it)));
            entries.collect::<Result<_, String>>().map(values::map)
        }
        "transformMapEntry" => {
            let mut all = HashMap::new();
            for (.., entries) in made {
                let Value::Map(entries) = entries else { return no_overload() };
                for (key, value) in entries.map.iter() {
                    if all.insert(key.clone(), value.clone()).is_some() {
                        return Err(format!("insert failed: key {key} already exists"));
                    }
                }
            }
            Ok(values::map(all))
        }
        "sortBy" => {
            for (.., key) in &made {
                order(key, &made[0].2)?;
            }
            made.sort_by(|a, b| order(&a.2, &b.2).unwrap_or(std::cmp::Ordering::Equal));
            Ok(made.into_iter().map(|(_, it, _)| it.clone()).collect::<Vec<_>>().into())
        }
        _ if made.iter().any(|(.., it)| !matches!(it, Value::Bool(_))) => no_overload(),
        _ => Ok((made.iter().filter(|(.., it)| *it == Value::Bool(true)).count() == 1).into()),
    }
}
