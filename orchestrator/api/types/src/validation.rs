//! Validation of API objects.
//!
//! Each violation is a [`Cause`] with a field, a reason and a message in Kubernetes' wording, so that users can search
//! for it. Objects arrive decoded, defaulted and prepared. Features that Podium does not implement are rejected by
//! field name rather than silently ignored. Metadata is validated here for all kinds, and everything else by each
//! kind's rules.

mod constraints;
pub(crate) mod ip;
pub(crate) mod metadata;
pub(crate) mod range;
mod ratchet;
mod report;
pub(crate) mod resources;
pub(crate) mod selector;
pub(crate) mod signer;
pub mod token;

use std::fmt;

use serde_json::Value;

use crate::kind::Kind;
use crate::resource::{Resource, ResourceDefinition};

pub use report::{Path, Report};
pub(crate) use report::{entries, items, text};

/// The type of a validation error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the variants have Kubernetes' self-explanatory names")]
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
    /// The value of `details.causes[].reason` in a Status.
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

/// One field validation error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    pub reason: CauseReason,
    /// The field: `spec.containers[0].name`.
    pub field: String,
    /// The message without the field path, such as `Required value`.
    pub message: String,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

/// A write request to validate.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    /// The resource, in the version that the client uses.
    pub resource: &'a Resource,
    /// The subresource of an update, such as `status`.
    pub part: Option<&'a str>,
    /// The stored object, in an update.
    pub old: Option<&'a Value>,
    /// Whether the client is a controller or a node. These are exempt from ratcheted rules: rules that objects from
    /// earlier releases may break.
    pub is_from_cluster: bool,
}

impl Write<'_> {
    /// Validates the object, given in its storage version, and returns the warnings for the client.
    ///
    /// # Errors
    /// The invalid fields.
    pub fn validate(self, object: &Value) -> Result<Vec<String>, Vec<Cause>> {
        let definition = &self.resource.definition;
        let mut report = check(definition, self.part, object, self.old);
        if !self.resource.is_stored_form() {
            definition.rules.validate_converted(&mut report, object, self.old);
        }
        let mut warnings = report.take_warnings();
        if self.is_from_cluster {
            // The cluster's own writes are exempt from ratcheted rules.
            warnings.clear();
            *report.ratcheted() = Report::default();
        }
        let mut causes = match self.old {
            Some(old) => ratchet::new_causes(report, definition, self.part, old),
            None => report.into_causes(),
        };
        if causes.is_empty() {
            return Ok(warnings);
        }
        let has_rules = definition.custom.as_ref().is_some_and(|version| version.rules.is_some());
        if has_rules && causes.iter().any(violates_structure) {
            causes.push(skipped_rules());
        }
        Err(causes)
    }
}

/// Whether the cause is one for which Kubernetes does not evaluate CEL rules.
fn violates_structure(cause: &Cause) -> bool {
    use CauseReason::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    matches!(cause.reason, NotSupported | Required | TooLong | TooMany | TypeInvalid)
}

fn skipped_rules() -> Cause {
    let message = "Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing \
                   errors to complete validation";
    Cause { reason: CauseReason::Invalid, field: "<nil>".to_owned(), message: message.to_owned() }
}

/// Validates a user's new object.
#[must_use]
pub fn create(definition: &ResourceDefinition, object: &Value) -> Vec<Cause> {
    check(definition, None, object, None).into_causes()
}

/// Validates a user's update of the stored object.
#[must_use]
pub fn update(definition: &ResourceDefinition, new: &Value, old: &Value) -> Vec<Cause> {
    ratchet::new_causes(check(definition, None, new, Some(old)), definition, None, old)
}

/// Validates a user's update through a subresource, such as `status` or `approval`.
#[must_use]
pub fn update_subresource(
    definition: &ResourceDefinition,
    part: &str,
    new: &Value,
    old: &Value,
) -> Vec<Cause> {
    ratchet::new_causes(check(definition, Some(part), new, Some(old)), definition, Some(part), old)
}

/// Validates the metadata and applies the kind's rules: to a new object, an update, or an update of a subresource.
fn check(
    definition: &ResourceDefinition,
    subresource: Option<&str>,
    new: &Value,
    old: Option<&Value>,
) -> Report {
    let mut report = Report::default();
    match old {
        Some(old) => metadata::validate_update(&mut report, new, old),
        None => metadata::validate_create(&mut report, definition, new),
    }
    metadata::validate_finalizer_domains(report.ratcheted(), definition, new);
    if let Some(subresource) = subresource
        && let Some(old) = old
    {
        if subresource == "status" {
            definition.rules.validate_status(&mut report, new);
        }
        definition.rules.validate_subresource(&mut report, subresource, new, old);
    } else {
        definition.rules.validate(&mut report, new, old);
    }
    report
}

/// Validates the labels and annotations of an object that was not decoded.
#[must_use]
pub fn labels_and_annotations(object: &Value) -> Vec<Cause> {
    let mut report = Report::default();
    let path = Path::Root.child("metadata");
    let meta = &object["metadata"];
    for field in ["labels", "annotations"] {
        let is_string_map =
            meta[field].as_object().is_some_and(|map| map.values().all(Value::is_string));
        if !is_string_map && !meta[field].is_null() {
            report.forbidden(&path.child(field), "must be a map of strings");
        }
    }
    metadata::validate_labels(&mut report, &path.child("labels"), &meta["labels"]);
    metadata::validate_annotations(&mut report, &path.child("annotations"), meta);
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
    let details = match lines.as_slice() {
        [line] => line.clone(),
        lines => format!("[{}]", lines.join(", ")),
    };
    format!("{}{group} {name:?} is invalid: {details}", kind.name)
}

#[cfg(test)]
mod tests;
