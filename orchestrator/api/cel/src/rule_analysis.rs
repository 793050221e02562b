//! Type checks and cost budgets for the rules of a CRD schema, applied when the CRD is written.
//!
//! The API server [collects](collect) the rules, CEL worker processes [analyze] them in batches, and the API server turns the results into
//! field errors ([causes]).

use std::cmp::Reverse;

use podium_types::validation::{Cause, CauseReason};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::interpreter::Interpreter;
use crate::interpreter::types::{REQUEST_BYTES, Type, min_bytes};

/// Kubernetes' budgets for one expression and for all expressions of a schema.
const EXPRESSION_BUDGET: u64 = 10_000_000;
const SCHEMA_BUDGET: u64 = 100_000_000;
/// The number of expensive rules that are named when a schema exceeds its budget.
const CONTRIBUTORS_MAX: usize = 4;

/// A `rule` or a `messageExpression`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Expression {
    pub(crate) source: String,
    /// The field path relative to the schema.
    field: String,
    is_message: bool,
    is_at_root: bool,
    optional_old_self: bool,
    /// The maximum number of evaluations per object.
    evaluations: u64,
}

/// The cost of one evaluation, or a compile error.
pub(crate) type Analysis = Result<u64, String>;

/// Returns each subschema that has rules, with its expressions.
pub(crate) fn collect(root: &Value) -> Vec<(&Value, Vec<Expression>)> {
    let (mut found, mut pending) = (Vec::new(), vec![(root, String::new(), Some(1_u64))]);
    while let Some((schema, path, occurrences)) = pending.pop() {
        if let Some(rules) = schema["x-kubernetes-validations"].as_array() {
            let fitting = || REQUEST_BYTES.checked_div(min_bytes(schema).saturating_add(1));
            found.push((
                schema,
                expressions(rules, &path, occurrences.or_else(fitting).unwrap_or(1)),
            ));
        }
        for (name, child) in schema["properties"].as_object().into_iter().flatten().rev() {
            pending.push((child, format!("{path}.properties[{name}]"), occurrences));
        }
        for (child, limit) in [("items", "maxItems"), ("additionalProperties", "maxProperties")] {
            if schema[child].is_object() {
                let occurrences =
                    occurrences.zip(schema[limit].as_u64()).map(|(a, b)| a.saturating_mul(b));
                pending.push((&schema[child], format!("{path}.{child}"), occurrences));
            }
        }
    }
    found
}

fn expressions(rules: &[Value], path: &str, occurrences: u64) -> Vec<Expression> {
    let mut all = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        for (name, is_message) in [("rule", false), ("messageExpression", true)] {
            all.extend(rule[name].as_str().filter(|it| !it.is_empty()).map(|source| Expression {
                source: source.to_owned(),
                field: format!("{path}.x-kubernetes-validations[{index}].{name}"),
                is_message,
                is_at_root: path.is_empty(),
                optional_old_self: rule["optionalOldSelf"] == true,
                evaluations: if is_message { 1 } else { occurrences },
            }));
        }
    }
    all
}

/// Type-checks expressions whose `self` has this schema.
pub(crate) fn analyze(
    interpreter: &Interpreter,
    schema: &Value,
    expressions: &[Expression],
) -> Vec<Analysis> {
    let this = Type::of(schema, expressions.iter().any(|it| it.is_at_root)).unwrap_or(Type::Dyn);
    let analyze = |it: &Expression| {
        let old =
            if it.optional_old_self { Type::Optional(this.clone().into()) } else { this.clone() };
        let (subject, expected) = if it.is_message {
            ("messageExpression", "string")
        } else {
            ("cel expression", "bool")
        };
        match interpreter.type_check(&it.source, vec![("self", this.clone()), ("oldSelf", old)]) {
            Ok((ty, cost)) if ty.may_be(expected) => Ok(cost),
            Ok(_) => Err(format!("{subject} must evaluate to a {expected}")),
            Err(error) if it.is_message => Err(format!("{subject} {error}")),
            Err(error) => Err(error),
        }
    };
    expressions.iter().map(analyze).collect()
}

/// Returns the compile errors and the exceeded budgets of a schema.
pub(crate) fn causes(results: Vec<(Expression, Analysis)>) -> Vec<Cause> {
    let (mut causes, mut costs) = (Vec::new(), Vec::new());
    for (Expression { source, field, is_message, evaluations, .. }, analysis) in results {
        match analysis.map(|cost| cost.saturating_mul(evaluations)) {
            Ok(cost) => {
                let subject = if is_message {
                    "estimated messageExpression cost"
                } else {
                    "estimated rule cost"
                };
                causes.extend(over_budget(&field, subject, cost, EXPRESSION_BUDGET));
                costs.push((cost, field));
            }
            Err(error) => {
                let message = format!("Invalid value: {source:?}: {error}");
                causes.push(Cause { reason: CauseReason::Invalid, field, message });
            }
        }
    }
    let total = costs.iter().map(|it| it.0).fold(0, u64::saturating_add);
    let subject = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    if let Some(cause) = over_budget("", subject, total, SCHEMA_BUDGET) {
        costs.retain(|it| it.0 >= SCHEMA_BUDGET / 100);
        costs.sort_by_key(|it| Reverse(it.0));
        let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        causes.extend(costs.iter().take(CONTRIBUTORS_MAX).map(|it| forbidden(&it.1, detail)));
        causes.push(cause);
    }
    causes
}

fn over_budget(field: &str, subject: &str, cost: u64, budget: u64) -> Option<Cause> {
    let factor = match cost as f64 / budget as f64 {
        ..=1.0 => return None,
        factor if factor < 1.5 => format!("{factor:.6}"),
        factor if factor <= 100.0 => format!("{factor:.1}"),
        _ => "more than 100".to_owned(),
    };
    let advice = "try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared";
    Some(forbidden(field, &format!("{subject} exceeds budget by factor of {factor}x ({advice})")))
}

fn forbidden(field: &str, detail: &str) -> Cause {
    Cause {
        reason: CauseReason::Forbidden,
        field: field.to_owned(),
        message: format!("Forbidden: {detail}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn first_error(rule: &str) -> Option<String> {
        let string = json!({"type": "string"});
        let item =
            json!({"type": "object", "properties": {"name": {"type": "string", "maxLength": 63}}});
        let schema = json!({"type": "object", "x-kubernetes-validations": [{"rule": rule}], "properties": {
            "size": {"type": "integer"}, "a-b": string, "port": {"x-kubernetes-int-or-string": true},
            "few": {"type": "array", "maxItems": 16, "items": item}, "many": {"type": "array", "items": string},
            "labels": {"type": "object", "additionalProperties": string},
        }});
        let (schema, expressions) = collect(&schema).remove(0);
        let results = analyze(&Interpreter::new(), schema, &expressions);
        causes(expressions.into_iter().zip(results).collect()).first().map(|it| it.message.clone())
    }

    #[test]
    fn well_typed_and_bounded_rules_are_accepted() {
        for rule in [
            "self.size > 0.5 && self.metadata.name.startsWith(self.a__dash__b)",
            "type(self.port) == int ? self.port > 0 : self.port.endsWith('%')",
            "self.few.all(a, self.few.exists_one(b, a.name == b.name))",
            "self.few.filter(a, has(a.name)).map(a, a.name) == oldSelf.many",
            "self.?labels.app.orValue('') in ['a', '%s%d'.format(['b', 1])]",
            "self.labels.all(key, value, key != value)",
            "quantity(self.a__dash__b).isLessThan(quantity('1Gi'))",
        ] {
            assert_eq!(first_error(rule), None);
        }
    }

    #[test]
    fn ill_typed_and_expensive_rules_are_rejected() {
        for (rule, expected) in [
            ("self.sise > 0", "undefined field 'sise'"),
            ("has(self.metadata.labels)", "undefined field 'labels'"),
            ("self.few.filter(a, true).all(a, a.nam == '')", "undefined field 'nam'"),
            ("self.size == '1'", "no matching overload for '_==_' applied to '(int, string)'"),
            ("self.size.startsWith('1')", "no matching overload for 'startsWith'"),
            ("self.size in [1, 'a']", "expected type 'int' but found 'string'"),
            ("self.size + 1", "must evaluate to a bool"),
            ("self.many.all(a, a.contains('b'))", "exceeds budget by factor of more than 100x"),
        ] {
            let error = first_error(rule).unwrap_or_default();
            assert!(error.contains(expected), "{rule}: {error}");
        }
    }
}
