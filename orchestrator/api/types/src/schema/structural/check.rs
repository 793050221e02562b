//! OpenAPI schema validation of custom resources, with Kubernetes' error messages.
//!
//! Unchanged values are skipped (validation ratcheting, KEP-4008), so an object that was stored under a looser schema
//! can still have its other fields updated. Old values are correlated by field name and list key. Items of lists
//! without keys have no old value.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::constraints::{Constraint, INTEGER_OR_STRING, SizeKind};
use super::{Node, WEIGHT_MAX_BYTES, decoded_size, number};
use crate::validation::{Path, Report, metadata};

/// Maximum number of errors reported per object.
const CAUSES_MAX: usize = 100;
/// Maximum number of validation steps per object, which allows a few per byte of the largest body. A step is one
/// keyword applied to a value, or one character matched against a pattern.
const STEPS_MAX: usize = 10_000_000;
/// Maximum nesting depth of an object. The JSON parser allows 128 levels, and an object must also fit inside lists,
/// reviews and its own `managedFields`.
const DEPTH_MAX: usize = 100;
/// Maximum characters of a string quoted in an error.
const SHOWN_LETTERS: usize = 512;

impl Node {
    /// Validates a value. `old` is its previous value in an update.
    pub(crate) fn validate(
        &self,
        report: &mut Report,
        path: &Path<'_>,
        value: &Value,
        old: Option<&Value>,
    ) {
        let mut check = Check { report, steps: 0, faults: 0, is_trial: false };
        check.check_value(self, path, value, old);
        if check.steps > STEPS_MAX {
            report.forbidden(
                or_placeholder(path),
                "the value takes too long to be validated by its schema",
            );
        }
    }
}

/// Reports an object that is too deep to parse again or would need too much memory. Returns whether it is within the
/// limits.
pub(crate) fn check_bounds(report: &mut Report, object: &Value) -> bool {
    let decoded_size::ValueSize { bytes, depth } = decoded_size::of_value(object);
    if bytes > WEIGHT_MAX_BYTES {
        report.too_long(
            or_placeholder(&Path::Root),
            "with its defaults the object has too many parts",
        );
    } else if depth > DEPTH_MAX {
        let detail = format!("may not have more than {DEPTH_MAX} levels");
        report.forbidden(or_placeholder(&Path::Root), &detail);
    }
    bytes <= WEIGHT_MAX_BYTES && depth <= DEPTH_MAX
}

struct Check<'r> {
    report: &'r mut Report,
    steps: usize,
    faults: usize,
    /// Whether a subschema, such as a branch of `anyOf`, is only being tested, so that errors are not reported.
    is_trial: bool,
}

impl Check<'_> {
    /// Charges `steps` to the work limit and returns whether to continue.
    fn spend(&mut self, steps: usize) -> bool {
        self.steps = self.steps.saturating_add(steps);
        let is_settled = self.is_trial && self.faults > 0;
        self.steps <= STEPS_MAX && self.report.count() < CAUSES_MAX && !is_settled
    }

    fn add_error(&mut self, emit: impl FnOnce(&mut Report)) {
        if self.spend(0) && !self.is_trial {
            emit(self.report);
        }
        self.faults += 1;
    }

    fn invalid(&mut self, path: &Path<'_>, value: &Value, describe: impl FnOnce() -> String) {
        self.add_error(|report| {
            report.invalid(
                or_placeholder(path),
                abbreviate(value),
                &format!("{path} in body {}", describe()),
            );
        });
    }

    fn mistyped(&mut self, path: &Path<'_>, expected: &str, actual: &Value) {
        self.add_error(|report| {
            let actual = abbreviate(actual);
            let detail = format!("{path} in body must be of type {expected}: {actual}");
            report.mistyped(or_placeholder(path), &actual, &detail);
        });
    }

    /// Checks a value's type and constraints, and then its fields or items. A value that equals `old` is skipped.
    fn check_value(&mut self, node: &Node, path: &Path<'_>, value: &Value, old: Option<&Value>) {
        if !self.spend(1 + node.constraints.len()) || old == Some(value) {
            return;
        }
        if let Some(expected) = node.ty.filter(|expected| !has_type(node, expected, value)) {
            return self.mistyped(path, expected, &type_name(value).into());
        }
        for constraint in &node.constraints {
            match (constraint, value) {
                (Constraint::Enum(values), _) => self.check_enum(values, path, value),
                (_, Value::Null) => {}
                (Constraint::AtLeast(..) | Constraint::AtMost(..), _) => {
                    self.check_size(constraint, path, value);
                }
                (
                    Constraint::AllOf(_)
                    | Constraint::AnyOf(_)
                    | Constraint::OneOf(_)
                    | Constraint::Not(_),
                    _,
                ) => {
                    self.check_subschemas(constraint, path, value);
                }
                (_, Value::String(text)) => self.check_string(constraint, path, value, text),
                (_, Value::Number(_)) => self.check_number(constraint, path, value),
                (_, Value::Object(map)) => self.check_property_names(node, constraint, path, map),
                (Constraint::Unique(keys), Value::Array(items)) => {
                    self.check_unique(keys, path, items, old);
                }
                _ => {}
            }
        }
        match value {
            Value::Object(map) => {
                if node.is_resource && !matches!(path, Path::Root) {
                    self.check_embedded_resource(path, value);
                }
                self.spend(map.len());
                for (name, value) in map {
                    let Some(node) = node.field(name) else { continue };
                    self.check_value(
                        node,
                        &path.child(name),
                        value,
                        old.and_then(|old| old.get(name)),
                    );
                }
            }
            Value::Array(items) => self.check_items(node, path, items, old),
            _ => {}
        }
    }

    fn check_embedded_resource(&mut self, path: &Path<'_>, value: &Value) {
        if !self.is_trial {
            metadata::validate_embedded(self.report, path, value);
        }
    }

    /// Checks each item of a list. In a list with keys, the old item with the same key is its old value.
    fn check_items(&mut self, node: &Node, path: &Path<'_>, items: &[Value], old: Option<&Value>) {
        let Some(item_schema) = &node.items else { return };
        let keys = node.constraints.iter().find_map(|constraint| match constraint {
            Constraint::Unique(keys) if !keys.is_empty() => Some(keys),
            _ => None,
        });
        let old_by_key = keys.zip(old.and_then(Value::as_array)).map(|(keys, old)| {
            let by_key = old.iter().map(|item| (identity(keys, item).to_string(), item));
            (keys, by_key.collect::<BTreeMap<_, _>>())
        });
        self.spend(items.len());
        for (index, item) in items.iter().enumerate() {
            let old = old_by_key
                .as_ref()
                .and_then(|(keys, old)| old.get(&identity(keys, item).to_string()));
            self.check_value(item_schema, &path.index(index), item, old.copied());
        }
    }

    /// Rejects duplicate list items. A list that already had duplicates may keep them.
    fn check_unique(
        &mut self,
        keys: &[Box<str>],
        path: &Path<'_>,
        items: &[Value],
        old: Option<&Value>,
    ) {
        let find_duplicates = |items: &[Value]| -> Vec<usize> {
            let mut seen = BTreeSet::new();
            (0..items.len())
                .filter(|index| !seen.insert(identity(keys, &items[*index]).to_string()))
                .collect()
        };
        let duplicates = find_duplicates(items);
        if duplicates.is_empty()
            || old
                .and_then(Value::as_array)
                .is_some_and(|old_items| !find_duplicates(old_items).is_empty())
        {
            return;
        }
        for index in duplicates {
            self.add_error(|report| {
                report.duplicate(&path.index(index), identity(keys, &items[index]));
            });
        }
    }

    fn check_enum(&mut self, values: &[Value], path: &Path<'_>, value: &Value) {
        if self.spend(values.len() / 8) && !values.contains(value) {
            self.add_error(|report| {
                let to_text = |allowed: &Value| {
                    allowed.as_str().map_or_else(|| allowed.to_string(), str::to_owned)
                };
                let supported: Vec<String> = values.iter().take(CAUSES_MAX).map(to_text).collect();
                let supported: Vec<&str> = supported.iter().map(String::as_str).collect();
                report.not_supported(or_placeholder(path), &abbreviate(value), &supported);
            });
        }
    }

    /// Checks a minimum or maximum number of characters, items or properties.
    fn check_size(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value) {
        let (Constraint::AtLeast(size_kind, bound) | Constraint::AtMost(size_kind, bound)) =
            *constraint
        else {
            return;
        };
        if !self.spend(value.as_str().map_or(0, str::len) / 256) {
            return;
        }
        let Some(count) = size_kind.measure(value) else { return };
        let is_maximum = matches!(constraint, Constraint::AtMost(..));
        match size_kind {
            _ if count == bound || (count < bound) == is_maximum => {}
            SizeKind::Length if is_maximum => {
                let unit = if bound == 1 { "byte" } else { "bytes" };
                self.add_error(|report| {
                    report.too_long(path, &format!("may not be more than {bound} {unit}"));
                });
            }
            _ if is_maximum => {
                self.add_error(|report| report.too_many(or_placeholder(path), count, bound));
            }
            SizeKind::Length => {
                self.invalid(path, value, || format!("should be at least {bound} chars long"));
            }
            SizeKind::Items => {
                self.invalid(path, &count.into(), || format!("should have at least {bound} items"));
            }
            SizeKind::Properties => {
                let describe = || format!("should have at least {bound} properties");
                self.invalid(path, &count.into(), describe);
            }
        }
    }

    /// Checks a string's format or pattern. The work is charged to the step limit first.
    fn check_string(
        &mut self,
        constraint: &Constraint,
        path: &Path<'_>,
        value: &Value,
        text: &str,
    ) {
        match constraint {
            Constraint::Format(name, is_valid) if self.spend(text.len() / 8) && !is_valid(text) => {
                self.mistyped(path, name, value);
            }
            Constraint::Pattern(pattern) => {
                let regex = pattern.compiled().ok();
                // A large pattern can have many NFA states active at once.
                let states = 1 + regex.map_or(0, |regex| regex.memory_usage() >> 16);
                if self.spend(text.len().saturating_mul(states))
                    && !regex.is_some_and(|regex| regex.is_match(text))
                {
                    self.invalid(path, value, || format!("should match '{}'", pattern.text));
                }
            }
            _ => {}
        }
    }

    fn check_number(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value) {
        let number = value.as_f64().unwrap_or_default();
        let (relation, bound) = match *constraint {
            Constraint::Minimum { bound, is_exclusive: true } if number <= bound => {
                ("greater than", bound)
            }
            Constraint::Minimum { bound, is_exclusive: false } if number < bound => {
                ("greater than or equal to", bound)
            }
            Constraint::Maximum { bound, is_exclusive: true } if number >= bound => {
                ("less than", bound)
            }
            Constraint::Maximum { bound, is_exclusive: false } if number > bound => {
                ("less than or equal to", bound)
            }
            Constraint::MultipleOf(factor) if !is_multiple(value, factor) => {
                ("a multiple of", factor)
            }
            Constraint::Int32
                if value.as_i64().is_some_and(|integer| i32::try_from(integer).is_err()) =>
            {
                return self.mistyped(path, "int32", value);
            }
            _ => return,
        };
        self.invalid(path, value, || format!("should be {relation} {bound}"));
    }

    /// Reports required properties that are missing, and undeclared ones where they are forbidden.
    fn check_property_names(
        &mut self,
        node: &Node,
        constraint: &Constraint,
        path: &Path<'_>,
        map: &Map<String, Value>,
    ) {
        match constraint {
            Constraint::Required(names) if self.spend(names.len()) => {
                for name in names.iter().filter(|name| !map.contains_key(&***name)) {
                    self.add_error(|report| report.required(&path.child(name), ""));
                }
            }
            Constraint::Closed => {
                for name in map.keys().filter(|name| node.property(name).is_none()) {
                    let describe = || "is a forbidden property".to_owned();
                    self.invalid(&path.child(name), &name.as_str().into(), describe);
                }
            }
            _ => {}
        }
    }

    /// Checks `allOf`, `anyOf`, `oneOf` or `not`.
    fn check_subschemas(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value) {
        let mut fits = |node: &&Node| self.fits(node, path, value);
        // The error, and the subschemas that provide details.
        let (message, detailed): (String, &[Node]) = match constraint {
            Constraint::AllOf(schemas) if !schemas.iter().all(|node| fits(&node)) => {
                ("must validate all the schemas (allOf)".to_owned(), schemas)
            }
            Constraint::AnyOf(schemas) if !schemas.iter().any(|node| fits(&node)) => {
                ("must validate at least one schema (anyOf)".to_owned(), &schemas[..1])
            }
            Constraint::OneOf(schemas) => {
                let message = "must validate one and only one schema (oneOf). Found";
                match schemas.iter().filter(fits).count() {
                    0 => (format!("{message} none valid"), &schemas[..1]),
                    1 => return,
                    count => (format!("{message} {count} valid alternatives"), &[]),
                }
            }
            Constraint::Not(node) if fits(&&**node) => {
                ("must not validate the schema (not)".to_owned(), &[])
            }
            _ => return,
        };
        self.add_error(|report| {
            report.invalid(or_placeholder(path), "", &format!("\"{path}\" {message}"));
        });
        for node in detailed {
            self.check_value(node, path, value, None);
        }
    }

    /// Tests a value against a subschema without reporting errors.
    fn fits(&mut self, node: &Node, path: &Path<'_>, value: &Value) -> bool {
        let outer_faults = std::mem::replace(&mut self.faults, 0);
        let was_trial = std::mem::replace(&mut self.is_trial, true);
        self.check_value(node, path, value, None);
        let fits = self.faults == 0;
        self.faults = outer_faults;
        self.is_trial = was_trial;
        fits
    }
}

/// Substitutes Kubernetes' placeholder for the root's empty path.
fn or_placeholder<'a>(path: &'a Path<'a>) -> &'a Path<'a> {
    if matches!(path, Path::Root) { &Path::Child(&Path::Root, "<nil>") } else { path }
}

fn abbreviate(value: &Value) -> Value {
    match value {
        Value::String(text) => text.chars().take(SHOWN_LETTERS).collect::<String>().into(),
        Value::Array(_) | Value::Object(_) => type_name(value).into(),
        plain => plain.clone(),
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn has_type(node: &Node, expected: &str, value: &Value) -> bool {
    match (expected, type_name(value)) {
        (_, "null") => node.nullable,
        ("number", "integer") | (INTEGER_OR_STRING, "integer" | "string") => true,
        (expected, actual) => expected == actual,
    }
}

/// The key that identifies an item within its list.
fn identity(keys: &[Box<str>], item: &Value) -> Value {
    if keys.is_empty() || !item.is_object() {
        return item.clone();
    }
    keys.iter().filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone()))).collect()
}

fn is_multiple(value: &Value, factor: f64) -> bool {
    if let (Some(value), Some(factor @ 1..)) = (value.as_i64(), number(factor).as_i64()) {
        return value.checked_rem(factor) == Some(0);
    }
    // Decimal fractions are inexact in floating point.
    let times = value.as_f64().unwrap_or_default() / factor;
    factor > 0.0 && (times - times.round()).abs() <= 1e-9 * times.abs()
}
