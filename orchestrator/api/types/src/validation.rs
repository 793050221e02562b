//! Which objects may be stored.
//!
//! Each rule that an object breaks is a [`Cause`]: where, why, and a message in Kubernetes' words, so that people find in
//! the usual places what to do about it. Objects come here decoded (fields have their types), defaulted and prepared.
//! What Podium does not do yet is refused here by name, rather than taken and ignored. Metadata is checked here for all
//! kinds, the rest by the rules of each.

pub(crate) mod metadata;
pub(crate) mod range;
mod ratchet;
mod report;
pub(crate) mod selector;
pub(crate) mod signer;
pub mod token;

use std::fmt;

use serde_json::Value;

use crate::kind::Kind;
use crate::resource::ResourceDefinition;

pub use report::{Path, Report};
pub(crate) use report::{entries, items, text};

/// Why a value is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names are Kubernetes' and say it")]
pub enum CauseReason {
    Invalid,
    TypeInvalid,
    Required,
    NotSupported,
    NotFound,
    Duplicate,
    Forbidden,
    TooLong,
    TooMany,
}

impl CauseReason {
    /// As it stands in `details.causes[].reason` of a Status.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Invalid => "FieldValueInvalid",
            Self::TypeInvalid => "FieldValueTypeInvalid",
            Self::Required => "FieldValueRequired",
            Self::NotSupported => "FieldValueNotSupported",
            Self::NotFound => "FieldValueNotFound",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany => "FieldValueTooMany",
        }
    }
}

/// One rule that an object breaks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    /// The sort of rule.
    pub reason: CauseReason,
    /// The field: `spec.containers[0].name`.
    pub field: String,
    /// What is wrong with it, without the field: `Required value`.
    pub message: String,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

/// What speaks against making this object.
#[must_use]
pub fn create(definition: &ResourceDefinition, object: &Value) -> Vec<Cause> {
    let mut report = Report::default();
    metadata::create(&mut report, definition, object);
    definition.rules.validate(&mut report, object, None);
    ratchet::on_create(report, object)
}

/// What speaks against this object in the place of the stored one.
#[must_use]
pub fn update(definition: &ResourceDefinition, new: &Value, old: &Value) -> Vec<Cause> {
    let mut report = Report::default();
    metadata::update(&mut report, new, old);
    definition.rules.validate(&mut report, new, Some(old));
    ratchet::on_update(report, definition, old)
}

/// What speaks against this object in the place of the stored one, of which a part was written: `status`, `approval`.
#[must_use]
pub fn update_part(
    definition: &ResourceDefinition,
    part: &str,
    new: &Value,
    old: &Value,
) -> Vec<Cause> {
    let mut report = Report::default();
    metadata::update(&mut report, new, old);
    if part == "status" {
        definition.rules.validate_status(&mut report, new);
    }
    definition.rules.validate_part(&mut report, part, new, old);
    ratchet::on_update(report, definition, old)
}

/// What speaks against the labels and annotations of an object that was not decoded.
#[must_use]
pub fn marks(object: &Value) -> Vec<Cause> {
    let (mut report, path) = (Report::default(), Path::Root.child("metadata"));
    let said = &object["metadata"];
    for field in ["labels", "annotations"] {
        let is_texts =
            said[field].as_object().is_some_and(|map| map.values().all(Value::is_string));
        if !is_texts && !said[field].is_null() {
            report.forbidden(&path.child(field), "must be a map of strings");
        }
    }
    metadata::labels(&mut report, &path.child("labels"), &said["labels"]);
    metadata::annotations(&mut report, &path.child("annotations"), said);
    report.into_causes()
}

/// The message of a Status: `Pod "x" is invalid: spec.containers: Required value`.
#[must_use]
pub fn invalid_message(kind: &Kind, name: &str, causes: &[Cause]) -> String {
    let mut lines: Vec<String> = Vec::new();
    for cause in causes {
        let line = cause.to_string();
        if !lines.contains(&line) {
            lines.push(line);
        }
    }
    let group = if kind.group.is_empty() { String::new() } else { format!(".{}", kind.group) };
    let all = match lines.as_slice() {
        [one] => one.clone(),
        many => format!("[{}]", many.join(", ")),
    };
    format!("{}{group} {name:?} is invalid: {all}", kind.name)
}

#[cfg(test)]
mod tests;
