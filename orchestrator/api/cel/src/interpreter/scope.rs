//! Evaluator for the syntax tree (AST) of a CEL expression, and the variables in scope. Errors propagate as values, so `false && error` and
//! `error && false` are both false.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kube_cel::cel::common::ast::{
    EntryExpr, Expr, IdedEntryExpr, ListExpr, LiteralValue, SelectExpr,
};
use kube_cel::cel::{IdedExpr, Value};
use serde_json::Value as Json;

use super::authorizer::Authorizer;
use super::check::dotted;
use super::{Interpreter, Outcome, no_overload, truncate_error, values};

/// The variables visible to an expression.
pub(crate) struct Scope<'a> {
    pub(super) language: &'a Interpreter,
    /// Variables bound by the caller.
    bindings: Vec<(&'a str, Value)>,
    /// Variables bound by macros, innermost last.
    pub(super) locals: Vec<(String, Outcome)>,
    /// The visible `variables.NAME` definitions. Their values are cached on first use.
    variables: &'a [(String, String)],
    computed: HashMap<usize, Outcome>,
    pub(super) authorizer: Option<Authorizer<'a>>,
    /// Addresses of the lists whose order is insignificant. The caller keeps the lists alive for the lifetime of the scope.
    pub(crate) unordered: HashSet<*const Vec<Value>>,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(
        language: &'a Interpreter,
        variables: &'a [(String, String)],
        decisions: Option<&'a [(Json, Json)]>,
    ) -> Self {
        Self {
            language,
            bindings: Vec::new(),
            locals: Vec::new(),
            variables,
            computed: HashMap::new(),
            authorizer: decisions.map(Authorizer::new),
            unordered: HashSet::new(),
        }
    }

    pub(crate) fn bind(&mut self, name: &'a str, value: Value) {
        self.bindings.retain(|(bound, _)| *bound != name);
        self.bindings.push((name, value));
    }

    pub(crate) fn run(&mut self, expression: &str) -> Outcome {
        let program = self.language.program(expression)?;
        self.value(&program.tree).map_err(|error| truncate_error(&error))
    }

    /// Returns the authorization checks that still need a decision.
    pub(crate) fn into_questions(self) -> Vec<Json> {
        self.authorizer.map(|it| it.questions).unwrap_or_default()
    }

    pub(super) fn value(&mut self, tree: &IdedExpr) -> Outcome {
        match &tree.expr {
            Expr::Literal(literal) => Ok(literal_value(literal)),
            Expr::Ident(name) => self.named(name),
            Expr::Select(select) => self
                .select(select)
                .or_else(|error| dotted(tree).and_then(|it| values::type_named(&it)).ok_or(error)),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.list(list),
            Expr::Map(map) => self.map(&map.entries),
            Expr::Struct(object) => self.map(&object.entries),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Unspecified => no_overload(),
        }
    }

    pub(super) fn truth(&mut self, tree: &IdedExpr) -> Result<bool, String> {
        match self.value(tree)? {
            Value::Bool(truth) => Ok(truth),
            _ => no_overload(),
        }
    }

    /// Looks up a variable bound by a macro or by the caller.
    pub(super) fn bound(&self, name: &str) -> Option<Outcome> {
        if let Some((_, local)) = self.locals.iter().rfind(|(local, _)| local == name) {
            return Some(local.clone());
        }
        self.bindings.iter().find(|(bound, _)| *bound == name).map(|(_, it)| Ok(it.clone()))
    }

    fn named(&self, name: &str) -> Outcome {
        if let Some(bound) = self.bound(name) {
            return bound;
        }
        if name == "authorizer" && self.authorizer.is_some() {
            return Ok(Authorizer::value());
        }
        values::type_named(name).ok_or_else(|| format!("undeclared reference to '{name}'"))
    }

    fn select(&mut self, select: &SelectExpr) -> Outcome {
        let SelectExpr { operand, field, test } = select;
        if let Expr::Ident(name) = &operand.expr {
            match (name.as_str(), field.as_str()) {
                ("variables", _) if self.bound(name).is_none() => {
                    let variable = self.variable(field);
                    return if *test { Ok(variable.is_ok().into()) } else { variable };
                }
                ("authorizer", "requestResource") if self.authorizer.is_some() => {
                    return Ok(Authorizer::of_request(&values::to_json(&self.named("request")?)?));
                }
                _ => {}
            }
        }
        let operand = self.value(operand)?;
        let inner = values::as_optional(&operand);
        let found = match inner.unwrap_or(Some(&operand)) {
            Some(Value::Map(map)) => values::field(map, field),
            None | Some(Value::Null) => None,
            Some(_) => return Err(format!("no such key: {field}")),
        };
        match (test, inner) {
            (true, _) => Ok(found.is_some().into()),
            (false, Some(_)) => Ok(values::optional(found.cloned())),
            (false, None) => found.cloned().ok_or_else(|| format!("no such key: {field}")),
        }
    }

    /// Evaluates a composited variable lazily. Only earlier variables are visible to it.
    fn variable(&mut self, name: &str) -> Outcome {
        let all = self.variables;
        let at = all.iter().position(|(it, _)| it == name);
        let at = at.ok_or_else(|| format!("no such key: {name}"))?;
        if let Some(known) = self.computed.get(&at) {
            return known.clone();
        }
        let locals = std::mem::take(&mut self.locals);
        self.variables = &all[..at];
        let outcome = self
            .run(&all[at].1)
            .map_err(|error| format!("composited variable {name:?} fails to evaluate: {error}"));
        (self.variables, self.locals) = (all, locals);
        self.computed.insert(at, outcome.clone());
        outcome
    }

    fn list(&mut self, list: &ListExpr) -> Outcome {
        let mut items = Vec::with_capacity(list.elements.len());
        for (at, element) in list.elements.iter().enumerate() {
            items.extend(self.element(element, list.optional_indices.contains(&at))?);
        }
        Ok(Value::List(Arc::new(items)))
    }

    /// Evaluates a map or object literal. An object is represented as a map of its fields.
    fn map(&mut self, entries: &[IdedEntryExpr]) -> Outcome {
        let mut map = HashMap::with_capacity(entries.len());
        for entry in entries {
            let (key, value, optional) = match &entry.expr {
                EntryExpr::StructField(it) => {
                    (values::unescaped(&it.field).into(), &it.value, it.optional)
                }
                EntryExpr::MapEntry(it) => {
                    (values::key(self.value(&it.key)?)?, &it.value, it.optional)
                }
            };
            map.extend(self.element(value, optional)?.map(|value| (key, value)));
        }
        Ok(values::map(map))
    }

    /// Evaluates an element of a literal. An element prefixed with `?` is an optional and is omitted if empty.
    fn element(&mut self, tree: &IdedExpr, optional: bool) -> Result<Option<Value>, String> {
        let value = self.value(tree)?;
        if !optional {
            return Ok(Some(value));
        }
        values::as_optional(&value).map_or_else(no_overload, |inner| Ok(inner.cloned()))
    }
}

fn literal_value(literal: &LiteralValue) -> Value {
    match literal {
        LiteralValue::Boolean(it) => Value::Bool(*it.inner()),
        LiteralValue::Bytes(it) => Value::Bytes(Arc::new(it.inner().to_vec())),
        LiteralValue::Double(it) => Value::Float(*it.inner()),
        LiteralValue::Int(it) => Value::Int(*it.inner()),
        LiteralValue::Null => Value::Null,
        LiteralValue::String(it) => it.inner().into(),
        LiteralValue::UInt(it) => Value::UInt(*it.inner()),
    }
}
