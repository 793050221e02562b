//! Schema-driven JSON decoding, with server-side field validation.

mod context;
pub(super) mod custom_resource;

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::tree::{AlternativeType, FieldType, Tree};
use crate::kind::Kind;
use crate::quantity::Quantity;
use crate::time;
use context::{Context, FieldProblem, Step, quote};

/// The handling of unknown and duplicate fields (a request's `fieldValidation`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum FieldValidation {
    /// Reject the object.
    Strict,
    /// Drop the fields and return warnings.
    #[default]
    Warn,
    /// Drop the fields silently.
    Ignore,
}

/// A decoded and normalized object.
#[derive(Debug, Clone, PartialEq)]
pub struct Decoded {
    /// The object, without unknown fields and nulls, and with quantities and times in canonical form.
    pub object: Value,
    /// With [`FieldValidation::Warn`], warnings such as `unknown field "spec.foo"`, in order of appearance.
    pub warnings: Vec<String>,
    /// The paths of the unknown fields that were dropped, such as `spec.foo`.
    pub unknown_fields: Vec<String>,
}

/// The error for a request body that does not match its kind's schema. `Display` prints only the detail; see
/// [`DecodeError::message`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body is not valid JSON.
    #[error("json: {0}")]
    Syntax(String),
    /// A field has a value of the wrong type or format.
    #[error("{0}")]
    Type(String),
    /// Unknown or duplicate fields in strict mode.
    #[error("strict decoding error: {}", .0.join(", "))]
    Strict(Vec<String>),
}

impl DecodeError {
    /// The whole message, as clients see it.
    #[must_use]
    pub fn message(&self, kind: &Kind) -> String {
        let name = &kind.name;
        format!("{name} in version {:?} cannot be handled as a {name}: {self}", kind.version)
    }
}

/// Reads an object of a kind from JSON.
///
/// # Errors
/// When it is not JSON, a field has a wrong type, or (strict only) there are unknown or duplicate fields.
pub fn decode(
    kind: &Kind,
    bytes: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    if let Some(node) = kind.schema.structure() {
        return custom_resource::decode(node, bytes, validation);
    }
    let mut deserializer = serde_json::Deserializer::from_slice(bytes);
    let mut context = Context::new(kind.schema.tree());
    let object = Seed { shape: kind.schema.root(), context: &mut context }
        .deserialize(&mut deserializer)
        .and_then(|object| deserializer.end().map(|()| object))
        .map_err(|error| DecodeError::Syntax(error.to_string()))?;
    context.finish(object, validation)
}

/// Normalizes an already parsed object, such as one from YAML or a patch.
///
/// # Errors
/// As for [`decode`], except that duplicate fields can no longer be detected.
pub fn check(
    kind: &Kind,
    object: Value,
    validation: FieldValidation,
) -> Result<Decoded, DecodeError> {
    if let Some(node) = kind.schema.structure() {
        return custom_resource::check(node, object, validation);
    }
    let mut context = Context::new(kind.schema.tree());
    let object = Seed { shape: kind.schema.root(), context: &mut context }
        .deserialize(object)
        .map_err(|error| DecodeError::Syntax(error.to_string()))?;
    context.finish(object, validation)
}

/// Deserializes one value according to its field type. Yields `None` for null and for a type mismatch.
struct Seed<'c, 't> {
    shape: &'t FieldType,
    context: &'c mut Context<'t>,
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_> {
    type Value = Option<Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'t> Seed<'_, 't> {
    /// Decodes a number, and records a mismatch if the field has another type or a smaller range.
    fn decode_number(self, number: serde_json::Number) -> Option<Value> {
        let fits = match self.shape {
            FieldType::Int32 => number.as_i64().is_some_and(|number| i32::try_from(number).is_ok()),
            FieldType::Int64 => number.is_i64(),
            FieldType::IntOrString => {
                number.as_i64().is_some_and(|number| i32::try_from(number).is_ok())
            }
            FieldType::Double | FieldType::Any => true,
            FieldType::Quantity => return self.decode_quantity(&number.to_string()),
            _ => {
                self.context.mismatch("number", self.shape);
                return None;
            }
        };
        if !fits {
            self.context.mismatch(&format!("number {number}"), self.shape);
            return None;
        }
        Some(Value::Number(number))
    }

    fn decode_quantity(self, text: &str) -> Option<Value> {
        match Quantity::parse(text.trim()) {
            Ok(quantity) => Some(Value::from(quantity.to_string())),
            Err(error) => {
                self.context.unreadable(&error.to_string());
                None
            }
        }
    }

    /// Decodes a string into the canonical form of the field's type, and records an error if it is not valid for that
    /// type.
    fn decode_string(self, text: String) -> Option<Value> {
        let canonical = match self.shape {
            FieldType::String | FieldType::IntOrString | FieldType::Any => text,
            FieldType::Quantity => return self.decode_quantity(&text),
            FieldType::Time | FieldType::MicroTime => {
                let Some(time) = time::parse_time(&text) else {
                    let reason = format!(
                        "parsing time {} as \"2006-01-02T15:04:05Z07:00\": not a time",
                        quote(&text)
                    );
                    self.context.unreadable(&reason);
                    return None;
                };
                if *self.shape == FieldType::Time {
                    time::print_time(time)
                } else {
                    time::print_micro_time(time)
                }
            }
            FieldType::Bytes => match check_base64(&text) {
                Ok(text) => text,
                Err(error) => {
                    self.context.unreadable(&error.to_string());
                    return None;
                }
            },
            _ => {
                self.context.mismatch("string", self.shape);
                return None;
            }
        };
        Some(Value::String(canonical))
    }

    /// Decodes an object with the type at `index` in the tree. Unknown and duplicate fields are reported, and nulls are
    /// dropped.
    fn decode_struct<'de, A: MapAccess<'de>>(
        self,
        index: usize,
        mut map: A,
    ) -> Result<Map<String, Value>, A::Error> {
        let tree: &'t Tree = self.context.tree;
        let ty = tree.ty(index);
        let mut object = Map::new();
        let mut seen: Vec<&str> = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            let Some(field) = ty.field(&key) else {
                self.context.report_field(FieldProblem::Unknown, &key);
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let name: &'t str = &field.name;
            let shape = &field.shape;
            if seen.contains(&name) {
                self.context.report_field(FieldProblem::Duplicate, name);
            }
            seen.push(name);
            self.context.path.push(Step::Field(ty.name(), name));
            let value = map.next_value_seed(Seed { shape, context: &mut *self.context })?;
            self.context.path.pop();
            match value {
                Some(value) => object.insert(key, value),
                None => object.remove(&key),
            };
        }
        Ok(object)
    }

    /// Decodes a map whose values have the type `shape`. A null becomes the zero value.
    fn decode_map<'de, A: MapAccess<'de>>(
        self,
        shape: &'t FieldType,
        mut map: A,
    ) -> Result<Map<String, Value>, A::Error> {
        let mut object = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            if object.contains_key(&key) {
                self.context.report_field(FieldProblem::Duplicate, &key);
            }
            self.context.path.push(Step::Key(key.clone()));
            let value = map.next_value_seed(Seed { shape, context: &mut *self.context })?;
            self.context.path.pop();
            object.insert(key, value.unwrap_or_else(|| zero(shape)));
        }
        Ok(object)
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_> {
    type Value = Option<Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        if matches!(
            self.shape,
            FieldType::Bool | FieldType::Any | FieldType::Either(_, AlternativeType::Bool)
        ) {
            return Ok(Some(Value::Bool(value)));
        }
        self.context.mismatch("bool", self.shape);
        Ok(None)
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(self.decode_number(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(self.decode_number(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
        Ok(serde_json::Number::from_f64(value).and_then(|number| self.decode_number(number)))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(self.decode_string(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Self::Value, E> {
        Ok(self.decode_string(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let FieldType::List(shape) = self.shape else {
            if matches!(self.shape, FieldType::Any | FieldType::Either(_, AlternativeType::List)) {
                let mut list = Vec::new();
                while let Some(item) = items.next_element()? {
                    list.push(item);
                }
                return Ok(Some(Value::Array(list)));
            }
            self.context.mismatch("array", self.shape);
            while items.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(None);
        };
        let mut list = Vec::new();
        loop {
            self.context.path.push(Step::Index(list.len()));
            let item = items.next_element_seed(Seed { shape, context: &mut *self.context })?;
            self.context.path.pop();
            match item {
                Some(item) => list.push(item.unwrap_or_else(|| zero(shape))),
                None => return Ok(Some(Value::Array(list))),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let object = match self.shape {
            FieldType::Object(index) | FieldType::Either(index, _) => {
                self.decode_struct(*index, map)?
            }
            FieldType::Map(shape) => self.decode_map(shape, map)?,
            FieldType::Any => {
                let mut object = Map::new();
                while let Some((key, value)) = map.next_entry()? {
                    object.insert(key, value);
                }
                object
            }
            _ => {
                self.context.mismatch("object", self.shape);
                while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                return Ok(None);
            }
        };
        Ok(Some(Value::Object(object)))
    }
}

/// Invalid base64, with Go's message.
#[derive(Debug, thiserror::Error)]
#[error("illegal base64 data at input byte {offset}")]
struct Base64Error {
    offset: usize,
    source: base64::DecodeError,
}

/// Validates base64 and strips its line breaks.
fn check_base64(text: &str) -> Result<String, Base64Error> {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    let text: String = text.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
    let Err(source) = STANDARD.decode(&text) else { return Ok(text) };
    let offset = match source {
        base64::DecodeError::InvalidByte(offset, _)
        | base64::DecodeError::InvalidLastSymbol { offset, .. } => offset,
        _ => text.len(),
    };
    Err(Base64Error { offset, source })
}

/// The Go zero value that replaces a null in a list or a map.
fn zero(shape: &FieldType) -> Value {
    match shape {
        FieldType::Any | FieldType::Time | FieldType::MicroTime => Value::Null,
        FieldType::String | FieldType::Bytes => Value::from(""),
        FieldType::Bool => Value::from(false),
        FieldType::Int32 | FieldType::Int64 | FieldType::Double | FieldType::IntOrString => {
            Value::from(0)
        }
        FieldType::Quantity => Value::from("0"),
        FieldType::List(_) => Value::Array(Vec::new()),
        FieldType::Map(_) | FieldType::Object(_) | FieldType::Either(..) => {
            Value::Object(Map::new())
        }
    }
}

#[cfg(test)]
mod tests;
