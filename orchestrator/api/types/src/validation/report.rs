//! Collection of field validation errors (the counterpart of Kubernetes' field.ErrorList and field.Path).

use std::fmt;

use serde_json::Value;

use super::{Cause, CauseReason};
pub(crate) use crate::object::{entries, items, text};

/// Maximum number of warnings. Each is a response header, and clients limit the total size of headers.
const WARNINGS_MAX: usize = 64;
const WARNING_CHARS_MAX: usize = 2048;

/// A field path, built during traversal and formatted only on error.
#[derive(Debug, Clone, Copy)]
pub enum Path<'a> {
    /// The top level of the object.
    Root,
    /// A field.
    Child(&'a Path<'a>, &'a str),
    /// An item of a list.
    Index(&'a Path<'a>, usize),
    /// An entry of a map.
    Key(&'a Path<'a>, &'a str),
}

impl<'a> Path<'a> {
    pub(crate) fn child(&'a self, name: &'a str) -> Path<'a> {
        Path::Child(self, name)
    }

    pub(crate) fn index(&'a self, index: usize) -> Path<'a> {
        Path::Index(self, index)
    }

    pub(crate) fn key(&'a self, key: &'a str) -> Path<'a> {
        Path::Key(self, key)
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Root => Ok(()),
            Path::Child(Path::Root, name) => f.write_str(name),
            Path::Child(parent, name) => write!(f, "{parent}.{name}"),
            Path::Index(parent, index) => write!(f, "{parent}[{index}]"),
            Path::Key(parent, key) => write!(f, "{parent}[{key}]"),
        }
    }
}

/// The validation errors and warnings found so far.
#[derive(Debug, Default)]
pub struct Report {
    causes: Vec<Cause>,
    ratcheted: Option<Box<Report>>,
    warnings: Vec<String>,
}

impl Report {
    pub(crate) fn count(&self) -> usize {
        self.causes.len()
    }

    pub(crate) fn into_causes(self) -> Vec<Cause> {
        let (mut causes, ratcheted) = self.into_parts();
        causes.extend(ratcheted);
        causes
    }

    /// Returns the report for ratcheted rules, which objects stored by an earlier release may break; see
    /// [`super::ratchet`].
    pub(crate) fn ratcheted(&mut self) -> &mut Self {
        self.ratcheted.get_or_insert_default()
    }

    /// Returns the errors that always apply, and those that an update may keep if the stored object already has them
    /// (ratcheted errors).
    pub(super) fn into_parts(self) -> (Vec<Cause>, Vec<Cause>) {
        (self.causes, self.ratcheted.map(|report| report.into_causes()).unwrap_or_default())
    }

    /// Adds a warning about a field, or about the object if the path is the root.
    pub(crate) fn warn(&mut self, path: &Path<'_>, detail: &str) {
        if self.warnings.len() < WARNINGS_MAX {
            let warning = match path {
                Path::Root => detail.to_owned(),
                _ => format!("{path}: {detail}"),
            };
            self.warnings.push(
                warning
                    .chars()
                    .filter(|character| !character.is_control())
                    .take(WARNING_CHARS_MAX)
                    .collect(),
            );
        }
    }

    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        let mut warnings = std::mem::take(&mut self.warnings);
        if let Some(ratcheted) = &mut self.ratcheted {
            warnings.extend(ratcheted.take_warnings());
        }
        warnings
    }

    /// Checks each item of a list field of `object`, which is at `path`.
    pub(crate) fn check_each<'v>(
        &mut self,
        path: &Path<'_>,
        object: &'v Value,
        field: &str,
        mut check: impl FnMut(&mut Self, &Path<'_>, &'v Value),
    ) {
        for (index, item) in items(object, field).iter().enumerate() {
            check(self, &path.child(field).index(index), item);
        }
    }

    /// Requires a string to satisfy `rule`. An absent string counts as empty.
    pub(crate) fn syntax(&mut self, path: &Path<'_>, value: &Value, rule: fn(&str) -> Vec<String>) {
        let value = value.as_str().unwrap_or_default();
        self.reasons(path, value, rule(value));
    }

    /// Requires a string to satisfy `rule` if it is present, even if it is empty.
    pub(crate) fn syntax_if_set(
        &mut self,
        path: &Path<'_>,
        value: &Value,
        rule: fn(&str) -> Vec<String>,
    ) {
        if !value.is_null() {
            self.syntax(path, value, rule);
        }
    }

    /// Requires a string that is one of `supported`.
    pub(crate) fn required_one_of(&mut self, path: &Path<'_>, value: &Value, supported: &[&str]) {
        if value.is_null() || value == "" {
            self.required(path, "");
        } else {
            self.one_of(path, value, supported);
        }
    }

    fn push(&mut self, reason: CauseReason, path: &Path<'_>, message: String) {
        self.causes.push(Cause { reason, field: path.to_string(), message });
    }

    pub(crate) fn required(&mut self, path: &Path<'_>, detail: &str) {
        self.push(CauseReason::Required, path, with_detail("Required value", detail));
    }

    pub(crate) fn forbidden(&mut self, path: &Path<'_>, detail: &str) {
        self.push(CauseReason::Forbidden, path, with_detail("Forbidden", detail));
    }

    pub(crate) fn invalid(&mut self, path: &Path<'_>, value: impl Into<Value>, detail: &str) {
        let value: Value = value.into();
        self.push(
            CauseReason::Invalid,
            path,
            with_detail(&format!("Invalid value: {value}"), detail),
        );
    }

    pub(crate) fn mistyped(&mut self, path: &Path<'_>, value: &Value, detail: &str) {
        self.push(
            CauseReason::TypeInvalid,
            path,
            with_detail(&format!("Invalid value: {value}"), detail),
        );
    }

    pub(crate) fn duplicate(&mut self, path: &Path<'_>, value: impl Into<Value>) {
        let value: Value = value.into();
        self.push(CauseReason::Duplicate, path, format!("Duplicate value: {value}"));
    }

    pub(crate) fn not_found(&mut self, path: &Path<'_>, value: &str) {
        self.push(CauseReason::NotFound, path, format!("Not found: {value:?}"));
    }

    pub(crate) fn not_supported(&mut self, path: &Path<'_>, value: &Value, supported: &[&str]) {
        let supported: Vec<String> = supported.iter().map(|value| format!("{value:?}")).collect();
        let detail = format!("supported values: {}", supported.join(", "));
        self.push(
            CauseReason::NotSupported,
            path,
            with_detail(&format!("Unsupported value: {value}"), &detail),
        );
    }

    pub(crate) fn too_long(&mut self, path: &Path<'_>, detail: &str) {
        self.push(CauseReason::TooLong, path, with_detail("Too long", detail));
    }

    pub(crate) fn too_many(&mut self, path: &Path<'_>, actual: usize, max: usize) {
        self.push(
            CauseReason::TooMany,
            path,
            format!("Too many: {actual}: must have at most {max} items"),
        );
    }

    /// Rejects a Kubernetes feature that Podium does not implement yet.
    pub(crate) fn reject_unimplemented(&mut self, path: &Path<'_>) {
        self.forbidden(path, "not supported by Podium yet");
    }

    /// Rejects an unsupported field of `object`, unless it is absent or empty.
    pub(crate) fn reject_unimplemented_if_set(
        &mut self,
        path: &Path<'_>,
        object: &Value,
        field: &str,
    ) {
        let is_empty = match &object[field] {
            Value::Array(list) => list.is_empty(),
            Value::Object(map) => map.is_empty(),
            value => value.is_null() || value == "",
        };
        if !is_empty {
            self.reject_unimplemented(&path.child(field));
        }
    }

    /// Adds one invalid-value error per message.
    pub(crate) fn reasons(&mut self, path: &Path<'_>, value: &str, reasons: Vec<String>) {
        for reason in reasons {
            self.invalid(path, value, &reason);
        }
    }

    /// Requires a name that satisfies `rule`.
    pub(crate) fn name(&mut self, path: &Path<'_>, value: &Value, rule: fn(&str) -> Vec<String>) {
        match value.as_str().unwrap_or_default() {
            "" => self.required(path, ""),
            name => self.reasons(path, name, rule(name)),
        }
    }

    /// Like [`Report::name`], but an empty value also breaks `rule`.
    pub(crate) fn required_syntax(
        &mut self,
        path: &Path<'_>,
        value: &Value,
        rule: fn(&str) -> Vec<String>,
    ) {
        if value.is_null() || value == "" {
            self.required(path, "");
        }
        self.syntax(path, value, rule);
    }

    /// Checks the name of a CSI or DRA driver in `field`.
    pub(crate) fn driver_name(&mut self, path: &Path<'_>, owner: &Value, field: &str) {
        self.required_syntax(&path.child(field), &owner[field], |name| {
            crate::names::dns_subdomain(&name.to_lowercase())
        });
        self.max_bytes(path, owner, field, crate::names::LABEL_BYTES);
    }

    /// Requires an optional number to be positive.
    pub(crate) fn positive(&mut self, path: &Path<'_>, value: &Value) {
        if value.as_i64().is_some_and(|number| number <= 0) {
            self.invalid(path, value.clone(), "must be greater than 0");
        }
    }

    /// Requires exactly one of `fields` to be set.
    pub(crate) fn exactly_one(&mut self, path: &Path<'_>, object: &Value, fields: &[&str]) {
        let detail = format!("exactly one of {} must be set", fields.join(", "));
        match fields.iter().filter(|field| !object[**field].is_null()).count() {
            0 => self.required(path, &detail),
            1 => {}
            _ => self.forbidden(path, &detail),
        }
    }

    /// Requires an optional number to be non-negative.
    pub(crate) fn not_negative(&mut self, path: &Path<'_>, value: &Value) {
        if value.as_i64().is_some_and(|number| number < 0) {
            self.invalid(path, value.clone(), "must be greater than or equal to 0");
        }
    }

    /// Requires an optional string to be one of `supported`.
    pub(crate) fn one_of(&mut self, path: &Path<'_>, value: &Value, supported: &[&str]) {
        if !value.is_null() && !value.as_str().is_some_and(|text| supported.contains(&text)) {
            self.not_supported(path, value, supported);
        }
    }

    /// Requires a value to be unchanged.
    pub(crate) fn immutable(&mut self, path: &Path<'_>, new: &Value, old: &Value) {
        if new != old {
            self.invalid(path, new.clone(), "field is immutable");
        }
    }
}

fn with_detail(message: &str, detail: &str) -> String {
    if detail.is_empty() { message.to_owned() } else { format!("{message}: {detail}") }
}
