//! OpenAPI schema validation of custom resources, with Kubernetes' error messages.
//!
//! Unchanged values are skipped (validation ratcheting, KEP-4008), so an object that was stored under a looser schema can still have its
//! other fields updated. Old values are correlated by field name and list key. Items of lists without keys have no old value.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::constraints::{Constraint, INTEGER_OR_STRING, SizeKind};
use super::{Node, WEIGHT_MAX_BYTES, decoded_size, number};
use crate::validation::{Path, Report, metadata};

/// Maximum number of errors reported per object.
const CAUSES_MAX: usize = 100;
/// Work limit, which allows a few steps per byte of the largest body. A step is one keyword applied to a value, or one character matched
/// against a pattern.
const STEPS_MAX: usize = 10_000_000;
/// The JSON parser allows 128 levels, and an object must also fit inside lists, reviews and its own `managedFields`.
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
        check.value(self, path, value, old);
        if check.steps > STEPS_MAX {
            report.forbidden(named(path), "the value takes too long to be validated by its schema");
        }
    }
}

/// Reports an object that is too deep to parse again or would need too much memory. Returns whether it is within the limits.
pub(crate) fn is_bounded(report: &mut Report, object: &Value) -> bool {
    let (bytes, depth) = decoded_size::of_value(object);
    if bytes > WEIGHT_MAX_BYTES {
        report.too_long(named(&Path::Root), "with its defaults the object has too many parts");
    } else if depth > DEPTH_MAX {
        let detail = format!("may not have more than {DEPTH_MAX} levels");
        report.forbidden(named(&Path::Root), &detail);
    }
    bytes <= WEIGHT_MAX_BYTES && depth <= DEPTH_MAX
}

struct Check<'r> {
    report: &'r mut Report,
    steps: usize,
    faults: usize,
    /// Whether an alternative is only being tested, without reporting errors.
    is_trial: bool,
}

impl Check<'_> {
    /// Charges `steps` to the work limit and returns whether to continue.
    fn spend(&mut self, steps: usize) -> bool {
        self.steps = self.steps.saturating_add(steps);
        let is_settled = self.is_trial && self.faults > 0;
        self.steps <= STEPS_MAX && self.report.count() < CAUSES_MAX && !is_settled
    }

    fn fault(&mut self, emit: impl FnOnce(&mut Report)) {
        if self.spend(0) && !self.is_trial {
            emit(self.report);
        }
        self.faults += 1;
    }

    fn invalid(&mut self, path: &Path<'_>, value: &Value, what: impl FnOnce() -> String) {
        self.fault(|it| {
            it.invalid(named(path), shown(value), &format!("{path} in body {}", what()));
        });
    }

    fn mistyped(&mut self, path: &Path<'_>, wanted: &str, found: &Value) {
        self.fault(|report| {
            let found = shown(found);
            let detail = format!("{path} in body must be of type {wanted}: {found}");
            report.mistyped(named(path), &found, &detail);
        });
    }

    fn value(&mut self, node: &Node, path: &Path<'_>, value: &Value, old: Option<&Value>) {
        if !self.spend(1 + node.constraints.len()) || old == Some(value) {
            return;
        }
        if let Some(wanted) = node.ty.filter(|wanted| !is_of(node, wanted, value)) {
            return self.mistyped(path, wanted, &type_name(value).into());
        }
        for constraint in &node.constraints {
            match (constraint, value) {
                (Constraint::Enum(values), _) => self.one_of(values, path, value),
                (_, Value::Null) => {}
                (Constraint::AtLeast(..) | Constraint::AtMost(..), _) => {
                    self.count(constraint, path, value);
                }
                (
                    Constraint::AllOf(_)
                    | Constraint::AnyOf(_)
                    | Constraint::OneOf(_)
                    | Constraint::Not(_),
                    _,
                ) => {
                    self.logic(constraint, path, value);
                }
                (_, Value::String(text)) => self.text(constraint, path, value, text),
                (_, Value::Number(_)) => self.number(constraint, path, value),
                (_, Value::Object(map)) => self.names(node, constraint, path, map),
                (Constraint::Unique(keys), Value::Array(items)) => {
                    self.unique(keys, path, items, old);
                }
                _ => {}
            }
        }
        match value {
            Value::Object(map) => {
                if node.is_resource && !matches!(path, Path::Root) {
                    self.resource(path, value);
                }
                self.spend(map.len());
                for (name, value) in map {
                    let Some(node) = node.field(name) else { continue };
                    self.value(node, &path.child(name), value, old.and_then(|old| old.get(name)));
                }
            }
            Value::Array(items) => self.items(node, path, items, old),
            _ => {}
        }
    }

    fn resource(&mut self, path: &Path<'_>, value: &Value) {
        if !self.is_trial {
            metadata::embedded(self.report, path, value);
        }
    }

    fn items(&mut self, node: &Node, path: &Path<'_>, items: &[Value], old: Option<&Value>) {
        let Some(each) = &node.items else { return };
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
            self.value(each, &path.index(index), item, old.copied());
        }
    }

    /// A list that already had duplicates may keep them.
    fn unique(&mut self, keys: &[Box<str>], path: &Path<'_>, items: &[Value], old: Option<&Value>) {
        let duplicates = |items: &[Value]| -> Vec<usize> {
            let mut seen = BTreeSet::new();
            (0..items.len())
                .filter(|at| !seen.insert(identity(keys, &items[*at]).to_string()))
                .collect()
        };
        let found = duplicates(items);
        if found.is_empty()
            || old.and_then(Value::as_array).is_some_and(|it| !duplicates(it).is_empty())
        {
            return;
        }
        for index in found {
            self.fault(|report| {
                report.duplicate(&path.index(index), identity(keys, &items[index]));
            });
        }
    }

    fn one_of(&mut self, values: &[Value], path: &Path<'_>, value: &Value) {
        if self.spend(values.len() / 8) && !values.contains(value) {
            self.fault(|report| {
                let word = |it: &Value| it.as_str().map_or_else(|| it.to_string(), str::to_owned);
                let words: Vec<String> = values.iter().take(CAUSES_MAX).map(word).collect();
                let words: Vec<&str> = words.iter().map(String::as_str).collect();
                report.not_supported(named(path), &shown(value), &words);
            });
        }
    }

    fn count(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value) {
        let (Constraint::AtLeast(counted, bound) | Constraint::AtMost(counted, bound)) =
            *constraint
        else {
            return;
        };
        let goes_on = self.spend(value.as_str().map_or(0, str::len) / 256);
        let Some(count) = goes_on.then(|| counted.of(value)).flatten() else { return };
        let is_most = matches!(constraint, Constraint::AtMost(..));
        match counted {
            _ if count == bound || (count < bound) == is_most => {}
            SizeKind::Length if is_most => {
                let unit = if bound == 1 { "byte" } else { "bytes" };
                self.fault(|it| it.too_long(path, &format!("may not be more than {bound} {unit}")));
            }
            _ if is_most => self.fault(|report| report.too_many(named(path), count, bound)),
            SizeKind::Length => {
                self.invalid(path, value, || format!("should be at least {bound} chars long"));
            }
            SizeKind::Items => {
                self.invalid(path, &count.into(), || format!("should have at least {bound} items"));
            }
            SizeKind::Properties => {
                let what = || format!("should have at least {bound} properties");
                self.invalid(path, &count.into(), what);
            }
        }
    }

    fn text(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value, text: &str) {
        match constraint {
            Constraint::Format(name, test) if self.spend(text.len() / 8) && !test(text) => {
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

    fn number(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value) {
        let given = value.as_f64().unwrap_or_default();
        let (what, bound) = match *constraint {
            Constraint::Minimum(bound, true) if given <= bound => ("greater than", bound),
            Constraint::Minimum(bound, false) if given < bound => {
                ("greater than or equal to", bound)
            }
            Constraint::Maximum(bound, true) if given >= bound => ("less than", bound),
            Constraint::Maximum(bound, false) if given > bound => ("less than or equal to", bound),
            Constraint::MultipleOf(factor) if !is_multiple(value, factor) => {
                ("a multiple of", factor)
            }
            Constraint::Int32 if value.as_i64().is_some_and(|it| i32::try_from(it).is_err()) => {
                return self.mistyped(path, "int32", value);
            }
            _ => return,
        };
        self.invalid(path, value, || format!("should be {what} {bound}"));
    }

    fn names(
        &mut self,
        node: &Node,
        constraint: &Constraint,
        path: &Path<'_>,
        map: &Map<String, Value>,
    ) {
        match constraint {
            Constraint::Required(names) if self.spend(names.len()) => {
                for name in names.iter().filter(|name| !map.contains_key(&***name)) {
                    self.fault(|report| report.required(&path.child(name), ""));
                }
            }
            Constraint::Closed => {
                for name in map.keys().filter(|name| node.property(name).is_none()) {
                    let what = || "is a forbidden property".to_owned();
                    self.invalid(&path.child(name), &name.as_str().into(), what);
                }
            }
            _ => {}
        }
    }

    fn logic(&mut self, constraint: &Constraint, path: &Path<'_>, value: &Value) {
        let mut fits = |node: &&Node| self.fits(node, path, value);
        // The error, and the subschemas that provide details.
        let (what, detailed): (String, &[Node]) = match constraint {
            Constraint::AllOf(all) if !all.iter().all(|node| fits(&node)) => {
                ("must validate all the schemas (allOf)".to_owned(), all)
            }
            Constraint::AnyOf(all) if !all.iter().any(|node| fits(&node)) => {
                ("must validate at least one schema (anyOf)".to_owned(), &all[..1])
            }
            Constraint::OneOf(all) => {
                let what = "must validate one and only one schema (oneOf). Found";
                match all.iter().filter(fits).count() {
                    0 => (format!("{what} none valid"), &all[..1]),
                    1 => return,
                    count => (format!("{what} {count} valid alternatives"), &[]),
                }
            }
            Constraint::Not(node) if fits(&&**node) => {
                ("must not validate the schema (not)".to_owned(), &[])
            }
            _ => return,
        };
        self.fault(|report| report.invalid(named(path), "", &format!("\"{path}\" {what}")));
        for node in detailed {
            self.value(node, path, value, None);
        }
    }

    fn fits(&mut self, node: &Node, path: &Path<'_>, value: &Value) -> bool {
        let outside = (self.faults, self.is_trial);
        (self.faults, self.is_trial) = (0, true);
        self.value(node, path, value, None);
        let fits = self.faults == 0;
        (self.faults, self.is_trial) = outside;
        fits
    }
}

/// Substitutes Kubernetes' placeholder for the root's empty path.
fn named<'a>(path: &'a Path<'a>) -> &'a Path<'a> {
    if matches!(path, Path::Root) { &Path::Child(&Path::Root, "<nil>") } else { path }
}

fn shown(value: &Value) -> Value {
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

fn is_of(node: &Node, wanted: &str, value: &Value) -> bool {
    match (wanted, type_name(value)) {
        (_, "null") => node.nullable,
        ("number", "integer") | (INTEGER_OR_STRING, "integer" | "string") => true,
        (wanted, found) => wanted == found,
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
