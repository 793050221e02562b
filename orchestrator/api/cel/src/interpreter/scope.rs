//! Evaluator for the syntax tree (AST) of a CEL expression, and the variables in scope. Errors propagate as values, so
//! `false && error` and `error && false` are both false.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use kube_cel::cel::common::ast::{
    EntryExpr, Expr, IdedEntryExpr, ListExpr, LiteralValue, SelectExpr,
};
use kube_cel::cel::{IdedExpr, Value};
use serde_json::Value as Json;

use super::authorizer::Authorizer;
use super::check::to_dotted_name;
use super::{EvaluationError, Interpreter, Outcome, no_overload, values};

/// The variables visible to an expression.
pub(crate) struct Scope<'a> {
    pub(super) interpreter: &'a Interpreter,
    /// Variables bound by the caller.
    bindings: Vec<(&'a str, Value)>,
    /// Variables bound by macros, innermost last.
    pub(super) locals: Vec<(String, Outcome)>,
    /// The visible `variables.NAME` definitions. Their values are cached on first use.
    variables: &'a [(String, String)],
    computed: HashMap<usize, Outcome>,
    pub(super) authorizer: Option<Authorizer<'a>>,
    /// Memory addresses of the lists that are compared regardless of order. The caller keeps the lists alive as long as
    /// the scope.
    pub(crate) unordered: HashSet<*const Vec<Value>>,
}

impl<'a> Scope<'a> {
    /// `variables` has the name and expression of each `variables.NAME`. `decisions` has the access reviews that are
    /// already decided, each with its result; without it, expressions have no `authorizer`.
    pub(crate) fn new(
        interpreter: &'a Interpreter,
        variables: &'a [(String, String)],
        decisions: Option<&'a [(Json, Json)]>,
    ) -> Self {
        Self {
            interpreter,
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
        let program = self.interpreter.compile(expression)?;
        self.evaluate(&program.tree)
    }

    /// Returns the authorization checks that still need a decision.
    pub(crate) fn into_pending_reviews(self) -> Vec<Json> {
        self.authorizer.map(|authorizer| authorizer.pending_reviews).unwrap_or_default()
    }

    pub(super) fn evaluate(&mut self, tree: &IdedExpr) -> Outcome {
        match &tree.expr {
            Expr::Literal(literal) => Ok(literal_value(literal)),
            Expr::Ident(name) => self.resolve_name(name),
            Expr::Select(select) => self.select(select).or_else(|error| {
                to_dotted_name(tree).and_then(|name| values::type_named(&name)).ok_or(error)
            }),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.evaluate_list(list),
            Expr::Map(map) => self.evaluate_map(&map.entries),
            Expr::Struct(object) => self.evaluate_map(&object.entries),
            Expr::Comprehension(comprehension) => self.evaluate_comprehension(comprehension),
            Expr::Unspecified => no_overload(),
        }
    }

    pub(super) fn evaluate_bool(&mut self, tree: &IdedExpr) -> Result<bool, EvaluationError> {
        match self.evaluate(tree)? {
            Value::Bool(truth) => Ok(truth),
            _ => no_overload(),
        }
    }

    /// Looks up a variable bound by a macro or by the caller.
    pub(super) fn find_binding(&self, name: &str) -> Option<Outcome> {
        if let Some((_, local)) = self.locals.iter().rfind(|(local, _)| local == name) {
            return Some(local.clone());
        }
        self.bindings.iter().find(|(bound, _)| *bound == name).map(|(_, value)| Ok(value.clone()))
    }

    fn resolve_name(&self, name: &str) -> Outcome {
        if let Some(bound) = self.find_binding(name) {
            return bound;
        }
        if name == "authorizer" && self.authorizer.is_some() {
            return Ok(Authorizer::value());
        }
        values::type_named(name)
            .ok_or_else(|| EvaluationError::UndeclaredReference(name.to_owned()))
    }

    /// Evaluates `operand.field`, or `has(operand.field)` if the expression is a presence test. Selecting from an
    /// optional yields an optional. `variables.NAME` and `authorizer.requestResource` are computed on demand.
    fn select(&mut self, select: &SelectExpr) -> Outcome {
        let SelectExpr { operand, field, test: is_presence_test } = select;
        if let Expr::Ident(name) = &operand.expr {
            match (name.as_str(), field.as_str()) {
                ("variables", _) if self.find_binding(name).is_none() => {
                    let variable = self.evaluate_variable(field);
                    return if *is_presence_test { Ok(variable.is_ok().into()) } else { variable };
                }
                ("authorizer", "requestResource") if self.authorizer.is_some() => {
                    return Ok(Authorizer::request_resource(&values::to_json(
                        &self.resolve_name("request")?,
                    )?));
                }
                _ => {}
            }
        }
        let operand = self.evaluate(operand)?;
        let optional_content = values::as_optional(&operand);
        let value = match optional_content.unwrap_or(Some(&operand)) {
            Some(Value::Map(map)) => values::field(map, field),
            None | Some(Value::Null) => None,
            Some(_) => return Err(EvaluationError::NoSuchKey(field.clone())),
        };
        match (is_presence_test, optional_content) {
            (true, _) => Ok(value.is_some().into()),
            (false, Some(_)) => Ok(values::optional(value.cloned())),
            (false, None) => {
                value.cloned().ok_or_else(|| EvaluationError::NoSuchKey(field.clone()))
            }
        }
    }

    /// Evaluates `variables.NAME` on first use. Its expression can refer only to variables declared before it.
    fn evaluate_variable(&mut self, name: &str) -> Outcome {
        let definitions = self.variables;
        let index = definitions.iter().position(|(defined, _)| defined == name);
        let index = index.ok_or_else(|| EvaluationError::NoSuchKey(name.to_owned()))?;
        if let Some(cached) = self.computed.get(&index) {
            return cached.clone();
        }
        let locals = std::mem::take(&mut self.locals);
        self.variables = &definitions[..index];
        let (_, expression) = &definitions[index];
        let outcome = self.run(expression);
        let outcome = outcome.map_err(|error| EvaluationError::Variable {
            name: name.to_owned(),
            source: Box::new(error),
        });
        self.variables = definitions;
        self.locals = locals;
        self.computed.insert(index, outcome.clone());
        outcome
    }

    fn evaluate_list(&mut self, list: &ListExpr) -> Outcome {
        let mut items = Vec::with_capacity(list.elements.len());
        for (index, element) in list.elements.iter().enumerate() {
            if let Some(item) =
                self.evaluate_element(element, list.optional_indices.contains(&index))?
            {
                items.push(item);
            }
        }
        Ok(Value::List(Arc::new(items)))
    }

    /// Evaluates a map or object literal. An object is represented as a map of its fields.
    fn evaluate_map(&mut self, entries: &[IdedEntryExpr]) -> Outcome {
        let mut map = HashMap::with_capacity(entries.len());
        for entry in entries {
            let (key, value, optional) = match &entry.expr {
                EntryExpr::StructField(field) => {
                    (values::unescaped(&field.field).into(), &field.value, field.optional)
                }
                EntryExpr::MapEntry(pair) => {
                    (values::key(self.evaluate(&pair.key)?)?, &pair.value, pair.optional)
                }
            };
            if let Some(value) = self.evaluate_element(value, optional)? {
                map.insert(key, value);
            }
        }
        Ok(values::map(map))
    }

    /// Evaluates an element of a literal. An element prefixed with `?` is an optional and is omitted if empty.
    fn evaluate_element(
        &mut self,
        tree: &IdedExpr,
        optional: bool,
    ) -> Result<Option<Value>, EvaluationError> {
        let value = self.evaluate(tree)?;
        if !optional {
            return Ok(Some(value));
        }
        values::as_optional(&value).map_or_else(no_overload, |inner| Ok(inner.cloned()))
    }
}

fn literal_value(literal: &LiteralValue) -> Value {
    match literal {
        LiteralValue::Boolean(value) => Value::Bool(*value.inner()),
        LiteralValue::Bytes(value) => Value::Bytes(Arc::new(value.inner().to_vec())),
        LiteralValue::Double(value) => Value::Float(*value.inner()),
        LiteralValue::Int(value) => Value::Int(*value.inner()),
        LiteralValue::Null => Value::Null,
        LiteralValue::String(value) => value.inner().into(),
        LiteralValue::UInt(value) => Value::UInt(*value.inner()),
    }
}
