//! Static type checker and worst-case cost estimator for CEL expressions.
//!
//! When in doubt, both accept the expression: an unknown type is treated as `dyn`, and an unknown size as 0.

use std::num::Saturating;

use kube_cel::cel::IdedExpr;
use kube_cel::cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, operators as op,
};
use serde_json::Value;

use super::error::TypeError;
use super::macros::Macro;
use super::types::Type;
use super::{CompileError, Interpreter, overloads, values};

type Cost = Saturating<u64>;
/// The type and the cost of an expression, or its first type error.
type Checked = Result<(Type, Cost), TypeError>;

const FREE: Cost = Saturating(0);
const ACCESS_COST: Cost = Saturating(1);
const LIST_COST: Cost = Saturating(10);
const MAP_COST: Cost = Saturating(30);

impl Interpreter {
    /// Checks that an expression can have one of the types in `results`, treating its variables as `dyn`. Passes if
    /// `results` is empty.
    pub(crate) fn check_result(
        &self,
        expression: &str,
        results: &[String],
    ) -> Result<(), CompileError> {
        if results.is_empty() {
            return Ok(());
        }
        let (ty, _) = self.type_check(expression, Vec::new())?;
        if results.iter().any(|name| ty.may_be(name)) {
            return Ok(());
        }
        Err(CompileError::ResultType { expected: results.join(" or "), actual: ty.to_string() })
    }

    /// Returns the first type error of each expression. `schemas` has the schema of each variable by name.
    pub(crate) fn find_type_errors(
        &self,
        schemas: &Value,
        expressions: &[String],
    ) -> Vec<Option<String>> {
        let schemas = schemas.as_object().into_iter().flatten();
        let variables: Vec<_> = schemas
            .filter_map(|(name, schema)| Some((name.as_str(), Type::from_schema(schema, true)?)))
            .collect();
        let check = |source: &String| self.type_check(source, variables.clone());
        expressions
            .iter()
            .map(|source| check(source).err().map(|error| error.to_string()))
            .collect()
    }

    /// Returns the type and the estimated cost of an expression with these variables.
    pub(crate) fn type_check(
        &self,
        expression: &str,
        variables: Vec<(&str, Type)>,
    ) -> Result<(Type, u64), CompileError> {
        let program = self.compile(expression)?;
        let mut checker = Checker { interpreter: self, variables, allows_mixed_literals: false };
        let (ty, cost) = checker.check(&program.tree)?;
        Ok((ty, cost.0))
    }
}

struct Checker<'a> {
    interpreter: &'a Interpreter,
    /// The variables in scope, the innermost last.
    variables: Vec<(&'a str, Type)>,
    /// Whether list and map literals may mix types, as in the arguments of `format`.
    allows_mixed_literals: bool,
}

#[allow(clippy::arithmetic_side_effects, reason = "costs saturate")]
impl<'a> Checker<'a> {
    /// Returns the type and the estimated cost of an expression, or its first type error.
    fn check(&mut self, tree: &'a IdedExpr) -> Checked {
        match &tree.expr {
            Expr::Unspecified | Expr::Struct(_) => Ok((Type::Dyn, FREE)),
            Expr::Literal(value) => Ok((literal_type(value), FREE)),
            Expr::Ident(name) => {
                let variable = self.variables.iter().rfind(|(declared, _)| declared == name);
                Ok((variable.map_or(Type::Dyn, |(_, ty)| ty.clone()), ACCESS_COST))
            }
            Expr::Select(select) => {
                let (operand, cost) = self.check(&select.operand)?;
                let ty = field_type(&operand, &select.field)?;
                Ok(match operand {
                    _ if select.test => (Type::BOOL, cost),
                    Type::Optional(_) => (Type::Optional(ty.into()), cost),
                    Type::Dyn => (ty, cost),
                    _ => (ty, cost + ACCESS_COST),
                })
            }
            Expr::List(list) => {
                let items = list.elements.iter().enumerate();
                let (item, cost) = self.check_elements(
                    items.map(|(index, item)| (item, list.optional_indices.contains(&index))),
                )?;
                Ok((Type::List(item.into(), list.elements.len() as u64), cost + LIST_COST))
            }
            Expr::Map(map) => {
                let entries = map.entries.iter().filter_map(|entry| match &entry.expr {
                    EntryExpr::MapEntry(entry) => Some(entry),
                    EntryExpr::StructField(_) => None,
                });
                let (key, key_cost) =
                    self.check_elements(entries.clone().map(|entry| (&entry.key, false)))?;
                let (value, cost) =
                    self.check_elements(entries.map(|entry| (&entry.value, entry.optional)))?;
                let ty = Type::Map(key.into(), value.into(), map.entries.len() as u64);
                Ok((ty, key_cost + cost + MAP_COST))
            }
            Expr::Call(call) => match Macro::from_call(call) {
                Some(macro_call) => self.check_macro(&call.func_name, &macro_call),
                None => self.check_call(call),
            },
            Expr::Comprehension(comprehension) => self.check_comprehension(comprehension),
        }
    }

    /// Returns the common type of a literal's elements. The `bool` of each element is true if the element is optional
    /// (`?x`).
    fn check_elements(&mut self, elements: impl Iterator<Item = (&'a IdedExpr, bool)>) -> Checked {
        let mut common: Option<Type> = None;
        let mut total = FREE;
        for (element, is_optional) in elements {
            let (ty, cost) = self.check(element)?;
            let ty = if is_optional { ty.element() } else { ty };
            let expected = common.unwrap_or_else(|| ty.clone());
            let unified = expected.unify(&ty).or(self.allows_mixed_literals.then_some(Type::Dyn));
            common = Some(unified.ok_or_else(|| TypeError::Mismatch {
                expected: expected.to_string(),
                found: ty.to_string(),
            })?);
            total += cost;
        }
        Ok((common.unwrap_or(Type::Dyn).with_size(0), total))
    }

    /// Returns the result type and the estimated cost of a function or operator call, including its arguments.
    fn check_call(&mut self, call: &'a CallExpr) -> Checked {
        if let (op::OPT_SELECT, [operand, name]) = (call.func_name.as_str(), &call.args[..])
            && let Expr::Literal(LiteralValue::String(name)) = &name.expr
        {
            let (operand, cost) = self.check(operand)?;
            return Ok((
                Type::Optional(field_type(&operand, name.inner())?.into()),
                cost + ACCESS_COST,
            ));
        }
        let qualified = self.interpreter.find_qualified_name(call);
        let function = qualified.as_deref().unwrap_or(&call.func_name);
        let receiver = if qualified.is_some() { None } else { call.target.as_deref() };
        let allowed_mixed_literals = self.allows_mixed_literals;
        // The list that `format` takes may have elements of different types.
        self.allows_mixed_literals |= function == "format";
        let arguments = receiver.into_iter().chain(&call.args).map(|argument| self.check(argument));
        let (types, costs): (Vec<Type>, Vec<Cost>) = arguments.collect::<Result<_, _>>()?;
        self.allows_mixed_literals = allowed_mixed_literals;
        let ty = overloads::find_result_type(function, &types).ok_or_else(|| {
            let types = types.iter().map(Type::to_string).collect::<Vec<_>>().join(", ");
            TypeError::NoOverload { function: function.to_owned(), types }
        })?;
        let cost = match costs[..] {
            [condition, a, b] if function == op::CONDITIONAL => condition + a.max(b),
            _ => costs.iter().fold(FREE, |sum, cost| sum + cost),
        };
        Ok((ty, cost + Saturating(overloads::estimate_cost(function, &types))))
    }

    /// Returns the type and the estimated cost of the loop that the parser generates for a standard macro. The loop's
    /// step is charged once for each element that the range may have.
    fn check_comprehension(&mut self, expression: &'a ComprehensionExpr) -> Checked {
        let (range, range_cost) = self.check(&expression.iter_range)?;
        let [key, value] = iteration_types(&range)?;
        let item = if matches!(range, Type::Map(..)) { key } else { value };
        let (accumulator, initial_cost) = self.check(&expression.accu_init)?;
        let outer_variable_count = self.variables.len();
        self.variables
            .extend([(&*expression.accu_var, accumulator), (&*expression.iter_var, item)]);
        let (_, condition_cost) = self.check(&expression.loop_cond)?;
        let (_, body_cost) = self.check(&expression.loop_step)?;
        let step_cost = condition_cost + body_cost;
        let (mut ty, result_cost) = self.check(&expression.result)?;
        // `map` and `filter` yield a list of what each step appends, at most as long as the range.
        if let Some(appended) = appended_list(&expression.loop_step) {
            ty = self.check(appended)?.0.with_size(range.size());
        }
        self.variables.truncate(outer_variable_count);
        Ok((ty, range_cost + initial_cost + result_cost + step_cost * Saturating(range.size())))
    }

    /// Returns the type and the estimated cost of a macro call. The filter and the body are charged `size` times: once
    /// per element of a list or map.
    fn check_macro(&mut self, name: &str, macro_call: &Macro<'a>) -> Checked {
        let (range, range_cost) = self.check(macro_call.target)?;
        let ([key, value], size) = match name {
            "bind" => ([Type::Dyn, range.clone()], 1),
            "optMap" | "optFlatMap" => ([Type::Dyn, range.element().with_size(0)], 0),
            _ => (iteration_types(&range)?, range.size()),
        };
        let outer_variable_count = self.variables.len();
        // The last variable is the value. One before it is the key or index.
        self.variables
            .extend(macro_call.variable_names.iter().rev().copied().zip([value, key.clone()]));
        let (filter, filter_cost) =
            macro_call.filter.map_or(Ok((Type::BOOL, FREE)), |filter| self.check(filter))?;
        let (body, body_cost) = self.check(macro_call.body)?;
        self.variables.truncate(outer_variable_count);
        // `condition` must be a bool: the body of a quantifier such as `all`, and the filter of any other macro.
        let (ty, condition) = match name {
            "sortBy" => (range, filter),
            "optMap" => (Type::Optional(body.into()), filter),
            "bind" | "optFlatMap" | "transformMapEntry" => (body, filter),
            "transformList" => (Type::List(body.with_size(0).into(), size), filter),
            "transformMap" => (Type::Map(key.into(), body.with_size(0).into(), size), filter),
            _ => (Type::BOOL, body),
        };
        if !condition.may_be("bool") {
            return Err(TypeError::Mismatch {
                expected: "bool".to_owned(),
                found: condition.to_string(),
            });
        }
        Ok((ty, range_cost + (filter_cost + body_cost + ACCESS_COST) * Saturating(size)))
    }
}

fn literal_type(value: &LiteralValue) -> Type {
    match value {
        LiteralValue::Boolean(_) => Type::BOOL,
        LiteralValue::Bytes(_) => Type::Scalar("bytes", 0),
        LiteralValue::Double(_) => Type::Scalar("double", 1),
        LiteralValue::Int(_) => Type::INT,
        LiteralValue::Null => Type::Scalar("null", 1),
        LiteralValue::String(text) => Type::Scalar("string", text.inner().chars().count() as u64),
        LiteralValue::UInt(_) => Type::Scalar("uint", 1),
    }
}

fn field_type(operand: &Type, name: &str) -> Result<Type, TypeError> {
    match operand {
        Type::Optional(inner) => field_type(inner, name),
        Type::Dyn | Type::Map(..) => Ok(operand.element()),
        Type::Object(fields) => fields
            .get(&values::unescaped(name))
            .cloned()
            .ok_or_else(|| TypeError::UndefinedField(name.to_owned())),
        _ => Err(TypeError::NoFields(operand.to_string())),
    }
}

/// Returns the key (or index) type and the value type of the list or map that a macro iterates over.
fn iteration_types(range: &Type) -> Result<[Type; 2], TypeError> {
    let key = match range {
        Type::List(..) => Type::INT,
        Type::Map(key, ..) => (**key).clone(),
        Type::Dyn => Type::Dyn,
        _ => return Err(TypeError::NotIterable(range.to_string())),
    };
    Ok([key, range.element()])
}

/// Returns the list literal that a step of `map` or `filter` appends to the result.
fn appended_list(step: &IdedExpr) -> Option<&IdedExpr> {
    let Expr::Call(call) = &step.expr else { return None };
    match (call.func_name.as_str(), &call.args[..]) {
        (op::CONDITIONAL, [_, then, _]) => appended_list(then),
        (op::ADD, [_, list]) => matches!(list.expr, Expr::List(_)).then_some(list),
        _ => None,
    }
}
