//! Decoder state: the current field path and the errors found so far.

use std::fmt;

use serde_json::{Map, Value};

use super::super::tree::{FieldType, Tree};
use super::{DecodeError, Decoded, FieldValidation};

/// Maximum number of unknown or duplicate fields reported per object.
const FIELD_ERRORS_MAX: usize = 100;

/// One segment of a field path.
pub(super) enum Step<'t> {
    /// A struct field, as the type name and the field name.
    Field(&'t str, &'t str),
    Key(String),
    Index(usize),
}

/// Why a field of the input is not accepted as it is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldProblem {
    Unknown,
    Duplicate,
}

/// The decoder's current path and collected errors.
pub(super) struct Context<'t> {
    pub(super) tree: &'t Tree,
    pub(super) path: Vec<Step<'t>>,
    field_errors: Vec<String>,
    unknown_fields: Vec<String>,
    type_error: Option<String>,
}

impl<'t> Context<'t> {
    pub(super) fn new(tree: &'t Tree) -> Self {
        Self {
            tree,
            path: Vec::new(),
            field_errors: Vec::new(),
            unknown_fields: Vec::new(),
            type_error: None,
        }
    }

    pub(super) fn finish(
        self,
        object: Option<Value>,
        validation: FieldValidation,
    ) -> Result<Decoded, DecodeError> {
        if let Some(error) = self.type_error {
            return Err(DecodeError::Type(error));
        }
        let warnings = match validation {
            FieldValidation::Strict if !self.field_errors.is_empty() => {
                return Err(DecodeError::Strict(self.field_errors));
            }
            FieldValidation::Strict | FieldValidation::Ignore => Vec::new(),
            FieldValidation::Warn => self.field_errors,
        };
        let object = object.unwrap_or_else(|| Value::Object(Map::new()));
        Ok(Decoded { object, warnings, unknown_fields: self.unknown_fields })
    }

    /// Formats the current field path, such as `spec.containers[0]`.
    fn location(&self) -> String {
        let mut text = String::new();
        for step in &self.path {
            match step {
                Step::Index(index) => text.push_str(&format!("[{index}]")),
                Step::Field(_, name) => push_name(&mut text, name),
                Step::Key(name) => push_name(&mut text, name),
            }
        }
        text
    }

    pub(super) fn report_field(&mut self, problem: FieldProblem, name: &str) {
        let mut path = self.location();
        push_name(&mut path, name);
        self.report_path(problem, &path);
    }

    /// Records an unknown or duplicate field by its full path.
    pub(super) fn report_path(&mut self, problem: FieldProblem, path: &dyn fmt::Display) {
        if self.field_errors.len() == FIELD_ERRORS_MAX {
            return;
        }
        let path = path.to_string();
        let message = match problem {
            FieldProblem::Unknown => format!("unknown field {}", quote(&path)),
            FieldProblem::Duplicate => format!("duplicate field {}", quote(&path)),
        };
        if self.field_errors.contains(&message) {
            return;
        }
        self.field_errors.push(message);
        if problem == FieldProblem::Unknown {
            self.unknown_fields.push(path);
        }
    }

    /// Records a type mismatch, unless an error is already recorded.
    pub(super) fn mismatch(&mut self, actual: &str, shape: &FieldType) {
        if self.type_error.is_some() {
            return;
        }
        let expected = go_type(self.tree, shape);
        let mut fields = String::new();
        let mut owner = None;
        for step in &self.path {
            if let Step::Field(ty, name) = step {
                owner = Some(*ty);
                push_name(&mut fields, name);
            }
        }
        self.type_error = Some(match owner {
            Some(owner) => format!(
                "json: cannot unmarshal {actual} into Go struct field {owner}.{fields} of type {expected}"
            ),
            None => format!("json: cannot unmarshal {actual} into Go value of type {expected}"),
        });
    }

    /// Records that a string cannot be parsed as its field's type.
    pub(super) fn unreadable(&mut self, reason: &str) {
        if self.type_error.is_none() {
            self.type_error = Some(format!("{reason} (in field {})", quote(&self.location())));
        }
    }
}

fn push_name(path: &mut String, name: &str) {
    if !path.is_empty() {
        path.push('.');
    }
    path.push_str(name);
}

/// Quotes a string as JSON and Go do.
pub(super) fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

/// The type as Go would print it.
fn go_type(tree: &Tree, shape: &FieldType) -> String {
    match shape {
        FieldType::Any => "interface {}".to_owned(),
        FieldType::String => "string".to_owned(),
        FieldType::Bool => "bool".to_owned(),
        FieldType::Int32 => "int32".to_owned(),
        FieldType::Int64 => "int64".to_owned(),
        FieldType::Double => "float64".to_owned(),
        FieldType::Bytes => "[]uint8".to_owned(),
        FieldType::Time => "v1.Time".to_owned(),
        FieldType::MicroTime => "v1.MicroTime".to_owned(),
        FieldType::Quantity => "resource.Quantity".to_owned(),
        FieldType::IntOrString => "intstr.IntOrString".to_owned(),
        FieldType::List(items) => format!("[]{}", go_type(tree, items)),
        FieldType::Map(values) => format!("map[string]{}", go_type(tree, values)),
        FieldType::Object(index) | FieldType::Either(index, _) => {
            tree.ty(*index).go_name().to_owned()
        }
    }
}
