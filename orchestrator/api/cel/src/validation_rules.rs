//! Evaluation of CRD validation rules, `x-kubernetes-validations` (KEP-2876, and KEP-4008 for ratcheting).
//!
//! A transition rule (one that refers to `oldSelf`) runs only if the value can be matched with its old value, unless it
//! sets `optionalOldSelf`. Matching is possible if the value's path consists only of objects, maps and lists of type
//! `map`. For all other rules, a failure is ignored if the update leaves the value unchanged (ratcheting).

mod schema;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use kube_cel::cel::Value;
use kube_cel::cel::objects::{KeyRef, Map};
use serde_json::Value as Json;

use crate::interpreter::{Interpreter, Scope, values};
use crate::wire::RuleViolation;

pub(crate) use schema::Node;
use schema::Rule;

/// Limit on reported violations, since every item of an object can violate a rule.
const VIOLATIONS_MAX: usize = 100;
/// Kubernetes' size limit for the result of a `messageExpression`.
const MESSAGE_BYTES_MAX: usize = 5 << 10;

pub(crate) fn validate(
    interpreter: &Interpreter,
    schema: &Node,
    object: &Json,
    old: Option<&Json>,
) -> Vec<RuleViolation> {
    let mut scope = Scope::new(interpreter, &[], None);
    let new = schema.convert(object, &mut scope.unordered);
    let old = old.map(|old| schema.convert(old, &mut scope.unordered));
    let mut validator = RuleValidator { interpreter, scope, violations: Vec::new() };
    validator.visit(schema, "", Change { new: &new, old: old.as_ref(), enclosing: None });
    validator.violations
}

/// A value of the new object, and the corresponding value of the old object (`oldSelf`).
#[derive(Clone, Copy)]
struct Change<'a> {
    new: &'a Value,
    old: Option<&'a Value>,
    /// The new and old value of the nearest enclosing list whose new items cannot be matched to its old items.
    enclosing: Option<(&'a Value, &'a Value)>,
}

struct RuleValidator<'a> {
    interpreter: &'a Interpreter,
    scope: Scope<'a>,
    violations: Vec<RuleViolation>,
}

impl RuleValidator<'_> {
    /// Checks a value against the rules of its schema `node`, and descends into its fields or items. List items are
    /// matched with their old values by the list's map keys.
    fn visit(&mut self, node: &Node, path: &str, change: Change<'_>) {
        if !node.has_rules || *change.new == Value::Null || self.violations.len() >= VIOLATIONS_MAX
        {
            return;
        }
        for rule in &node.rules {
            if let Some(violation) = self.check_rule(node, rule, path, change) {
                self.violations.push(violation);
            }
        }
        match (change.new, &node.items) {
            (Value::Map(fields), _) => self.visit_fields(node, path, fields, change),
            (Value::List(items), Some(item_node)) if item_node.has_rules => {
                let old_items: HashMap<String, &Value> = match change.old {
                    Some(Value::List(old_items)) => old_items
                        .iter()
                        .filter_map(|item| Some((node.identity(item)?, item)))
                        .collect(),
                    _ => HashMap::new(),
                };
                // For an item without an old value, the enclosing list tells whether anything changed.
                let enclosing = change.old.map(|old| (change.new, old)).or(change.enclosing);
                for (index, new) in items.iter().enumerate() {
                    let old =
                        node.identity(new).and_then(|identity| old_items.get(&identity).copied());
                    self.visit(
                        item_node,
                        &format!("{path}[{index}]"),
                        Change { new, old, enclosing },
                    );
                }
            }
            _ => {}
        }
    }

    fn visit_fields(&mut self, node: &Node, path: &str, fields: &Map, change: Change<'_>) {
        for (key, new) in values::entries(fields) {
            let name = key.to_string();
            let (child_node, path) = match (node.properties.get(&name), &node.additional) {
                (Some(child_node), _) if child_node.has_rules => {
                    (child_node, join_path(path, &name))
                }
                (None, Some(child_node)) => (&**child_node, format!("{path}[{name}]")),
                _ => continue,
            };
            let old = match change.old {
                Some(Value::Map(old)) => old.get(&KeyRef::String(&name)),
                _ => None,
            };
            let old = old.filter(|old| **old != Value::Null);
            self.visit(child_node, &path, Change { new, old, enclosing: change.enclosing });
        }
    }

    /// Evaluates one rule and returns its violation, if any. A transition rule, which uses `oldSelf`, is skipped if
    /// there is no old value, unless it sets `optionalOldSelf`.
    fn check_rule(
        &mut self,
        node: &Node,
        rule: &Rule,
        path: &str,
        change: Change<'_>,
    ) -> Option<RuleViolation> {
        let failure = |detail: String| {
            let message = format!("Invalid value: {:?}: {detail}", node.kind);
            Some(RuleViolation { reason: String::new(), field: format_path(path), message })
        };
        let is_transition = match self.interpreter.compile(&rule.rule) {
            Ok(program) => program.is_transition,
            Err(error) => return failure(format!("rule compile error: {error}")),
        };
        let old = match change.old.cloned() {
            old if rule.optional_old_self => values::optional(old),
            None if is_transition => return None,
            old => old.unwrap_or(Value::Null),
        };
        self.scope.bind("self", change.new.clone());
        self.scope.bind("oldSelf", old);
        let name = if rule.message.is_empty() { &rule.rule } else { &rule.message }.trim();
        match self.scope.run(&rule.rule) {
            Ok(Value::Bool(true)) => None,
            Ok(Value::Bool(false)) => {
                // Validation ratcheting: a value that the update leaves unchanged may keep failing a rule that is not a
                // transition rule.
                let compared = change.old.map(|old| (change.new, old)).or(change.enclosing);
                let is_unchanged = compared.is_some_and(|(new, old)| self.scope.equal(new, old));
                (is_transition || !is_unchanged)
                    .then(|| self.describe_violation(node, rule, path, change.new))
            }
            Ok(_) => failure(format!("cel expression must evaluate to a bool: {name}")),
            Err(error) => failure(format!("{} evaluating rule: {name}", error.to_message())),
        }
    }

    fn describe_violation(
        &mut self,
        node: &Node,
        rule: &Rule,
        path: &str,
        value: &Value,
    ) -> RuleViolation {
        let computed =
            (!rule.message_expression.is_empty()).then(|| self.scope.run(&rule.message_expression));
        let detail = match computed {
            Some(Ok(Value::String(text))) if is_valid_message(text.trim()) => {
                text.trim().to_owned()
            }
            _ if rule.message.is_empty() => format!("failed rule: {}", rule.rule.trim()),
            _ => rule.message.trim().to_owned(),
        };
        let value = match value {
            Value::Map(_) | Value::List(_) => String::new(),
            other => format!(": {}", values::to_json(other).unwrap_or_default()),
        };
        let message = match rule.reason.as_str() {
            "FieldValueRequired" => format!("Required value: {detail}"),
            "FieldValueForbidden" => format!("Forbidden: {detail}"),
            "FieldValueDuplicate" => format!("Duplicate value{value}"),
            _ => format!("Invalid value{value}: {detail}"),
        };
        let field = format_path(&node.path_below(path, &rule.field_path));
        RuleViolation { reason: rule.reason.clone(), field, message }
    }
}

fn is_valid_message(text: &str) -> bool {
    !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n')
}

fn join_path(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Formats a field path. The root is `<nil>`, as Go prints it.
fn format_path(path: &str) -> String {
    if path.is_empty() { "<nil>" } else { path }.to_owned()
}
