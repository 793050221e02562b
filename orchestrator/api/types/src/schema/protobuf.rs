//! Decoder for Kubernetes protobuf request bodies, which kubectl and Helm use for most objects that they create.
//!
//! A body is a four-byte magic number and a `runtime.Unknown` envelope with the type and the object's message. The
//! kind's schema is used to convert the message to the JSON that the client would have sent, which is then checked as
//! usual. The encodings differ as follows:
//!
//! - Structs that are inline in JSON are nested messages ([`Wire::way`]).
//! - Go encodes zero values for unset fields, which JSON omits ([`Wire::zero_is_none`]).
//! - An unknown field has no name, so it is emitted under its number for [`super::check`] to report. Empty ones are
//!   skipped, because newer clients encode zero values for fields that they do not use.

pub(super) mod write;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::tree::{AlternativeType, Field, FieldType, Tree, Type};
use super::{Schema, decoded_size, structural};
use crate::kind::Kind;
use crate::protobuf::{self, Fields, Truncated, WireValue};
use crate::time;

/// The bytes at the start of every Kubernetes protobuf body.
const MAGIC: &[u8] = b"k8s\0";
/// Maximum nesting depth, similar to serde_json's. Only malicious messages reach it.
const DEPTH_MAX: usize = 100;
/// Maximum number of unknown fields reported.
const UNKNOWN_FIELDS_MAX: usize = 100;

/// A protobuf decoding or encoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The body lacks the Kubernetes protobuf prefix.
    #[error("the body is not Kubernetes protobuf: it does not begin with \"k8s\\0\"")]
    Magic,
    /// The envelope specifies a content encoding, such as compression.
    #[error("the message has the content encoding {0:?}, which is not supported")]
    Encoding(String),
    /// A field cannot be decoded. The path is empty for the top-level message.
    #[error("protobuf: {reason} (in field {path:?})")]
    Field {
        /// The field's path, such as `spec.replicas`.
        path: String,
        reason: &'static str,
    },
}

impl ProtobufError {
    fn new(reason: &'static str) -> Self {
        Self::Field { path: String::new(), reason }
    }

    /// Prefixes the error's path with the enclosing field's name.
    fn within(self, name: &str) -> Self {
        match self {
            Self::Field { path, reason } if path.is_empty() => {
                Self::Field { path: name.to_owned(), reason }
            }
            Self::Field { path, reason } => Self::Field { path: format!("{name}.{path}"), reason },
            other => other,
        }
    }
}

impl From<Truncated> for ProtobufError {
    fn from(_: Truncated) -> Self {
        Self::new("the message is malformed, or ends too early")
    }
}

impl Schema {
    /// Whether the kind has a protobuf encoding. Custom resources do not.
    #[must_use]
    pub fn has_protobuf(&self) -> bool {
        if self.is_custom() {
            return false;
        }
        let FieldType::Object(index) = self.root() else { return false };
        self.tree().ty(*index).fields().iter().any(|field| field.wire.number_path != 0)
    }
}

/// Converts a protobuf request body to JSON. For an object of another kind, returns only apiVersion and kind.
///
/// # Errors
/// If the body is not a valid message of the kind.
pub fn read_protobuf(kind: &Kind, body: &[u8]) -> Result<Value, ProtobufError> {
    let envelope = Envelope::read(body)?;
    let mut object = Map::new();
    if let FieldType::Object(index) = kind.schema.root()
        && (envelope.kind.is_empty() || envelope.kind == kind.name)
    {
        let tree = kind.schema.tree();
        object = Reader { tree, depth: 0, unknown: 0, weight_bytes: 0 }
            .read_object(*index, envelope.message)?;
    }
    for (name, text) in [("apiVersion", envelope.api_version), ("kind", envelope.kind)] {
        if !text.is_empty() {
            object.insert(name.to_owned(), text.into());
        }
    }
    Ok(Value::Object(object))
}

/// The envelope around an object's message.
#[derive(Default)]
struct Envelope<'a> {
    api_version: String,
    kind: String,
    message: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// Parses a body's `runtime.Unknown`, whose fields are the type (1), the object (2) and the content encoding (3).
    fn read(body: &'a [u8]) -> Result<Self, ProtobufError> {
        let body = body.strip_prefix(MAGIC).ok_or(ProtobufError::Magic)?;
        let mut envelope = Self::default();
        for field in Fields::new(body) {
            match field? {
                (1, WireValue::Bytes(type_meta)) => {
                    envelope.api_version = read_string(find_part(type_meta, 1)?)?;
                    envelope.kind = read_string(find_part(type_meta, 2)?)?;
                }
                (2, WireValue::Bytes(message)) => envelope.message = message,
                (3, WireValue::Bytes(encoding)) if !encoding.is_empty() => {
                    let encoding = String::from_utf8_lossy(encoding).into_owned();
                    return Err(ProtobufError::Encoding(encoding));
                }
                _ => {}
            }
        }
        Ok(envelope)
    }
}

struct Reader<'t> {
    tree: &'t Tree,
    depth: usize,
    /// Number of unknown fields reported so far.
    unknown: usize,
    weight_bytes: usize,
}

impl<'t> Reader<'t> {
    /// Charges an upcoming allocation to the decoded-size limit.
    fn charge(&mut self, bytes: usize) -> Result<(), ProtobufError> {
        self.weight_bytes += bytes;
        if self.weight_bytes > decoded_size::BYTES_MAX {
            return Err(ProtobufError::new("the message has too many parts"));
        }
        Ok(())
    }

    fn read_object(
        &mut self,
        index: usize,
        message: &[u8],
    ) -> Result<Map<String, Value>, ProtobufError> {
        if self.depth == DEPTH_MAX {
            return Err(ProtobufError::new("the message is nested too deeply"));
        }
        self.charge(decoded_size::MAP_BYTES)?;
        self.depth += 1;
        let mut object = Map::new();
        self.read_fields(self.tree.ty(index), 0, message, &mut object)?;
        self.depth -= 1;
        Ok(object)
    }

    /// Decodes the fields of an object's message or, given a path of field numbers, those of a struct that is inline in
    /// JSON.
    fn read_fields(
        &mut self,
        ty: &'t Type,
        number_path: u32,
        message: &[u8],
        object: &mut Map<String, Value>,
    ) -> Result<(), ProtobufError> {
        for field in Fields::new(message) {
            let (number, raw) = field?;
            match (find_field(ty, number_path, number), raw) {
                (FieldLookup::Field(field), raw) => {
                    self.read_field(field, raw, object)
                        .map_err(|error| error.within(&field.name))?;
                }
                (FieldLookup::Inline(number_path), WireValue::Bytes(message)) => {
                    self.read_fields(ty, number_path, message, object)?;
                }
                (_, WireValue::Number(0) | WireValue::Fixed(0) | WireValue::Bytes([])) => {}
                _ if self.unknown == UNKNOWN_FIELDS_MAX => {}
                _ => {
                    self.unknown += 1;
                    object.insert(number.to_string(), Value::Null);
                }
            }
        }
        Ok(())
    }

    /// Decodes one occurrence of a field. Lists and maps accumulate; for other fields the last occurrence wins.
    fn read_field(
        &mut self,
        field: &'t Field,
        raw: WireValue<'_>,
        object: &mut Map<String, Value>,
    ) -> Result<(), ProtobufError> {
        let name = || field.name.to_string();
        match &field.shape {
            FieldType::List(shape) => {
                let list = object.entry(name()).or_insert_with(|| Value::Array(Vec::new()));
                let Value::Array(list) = list else { return Ok(()) };
                match (&**shape, raw) {
                    (FieldType::Int32 | FieldType::Int64, WireValue::Bytes(packed)) => {
                        for number in protobuf::packed(packed) {
                            self.charge(decoded_size::ITEM_BYTES)?;
                            list.push(number?.cast_signed().into());
                        }
                    }
                    (shape, raw) => list.push(self.read_value(shape, raw)?),
                }
            }
            FieldType::Map(shape) => {
                let WireValue::Bytes(entry) = raw else { return Err(mismatch()) };
                self.charge(decoded_size::ITEM_BYTES)?;
                let key = read_string(find_part(entry, 1)?)?;
                let value = match find_part(entry, 2)? {
                    Some(raw) => self.read_value(shape, raw).map_err(|error| error.within(&key))?,
                    None => Value::Null,
                };
                let map = object.entry(name()).or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(map) = map {
                    map.insert(key, value);
                }
            }
            shape => {
                let value = self.read_value(shape, raw)?;
                if field.wire.zero_is_none && is_zero(&value) {
                    object.remove(&*field.name);
                } else {
                    object.insert(name(), value);
                }
            }
        }
        Ok(())
    }

    /// Converts one wire value to the JSON of its field type. Times, quantities, unions and raw JSON are wrapped in
    /// small messages.
    fn read_value(
        &mut self,
        shape: &'t FieldType,
        raw: WireValue<'_>,
    ) -> Result<Value, ProtobufError> {
        self.charge(decoded_size::ITEM_BYTES)?;
        Ok(match (shape, raw) {
            (FieldType::Bool, WireValue::Number(number)) => (number != 0).into(),
            (FieldType::Int32 | FieldType::Int64, WireValue::Number(number)) => {
                number.cast_signed().into()
            }
            (FieldType::Double, WireValue::Fixed(bits)) => structural::number(f64::from_bits(bits)),
            (FieldType::String, raw @ WireValue::Bytes(_)) => read_string(Some(raw))?.into(),
            (FieldType::Bytes, WireValue::Bytes(bytes)) => STANDARD.encode(bytes).into(),
            (FieldType::Time | FieldType::MicroTime, WireValue::Bytes(message)) => {
                read_time(message)?
            }
            (FieldType::Quantity, WireValue::Bytes(message)) => {
                match read_string(find_part(message, 1)?)?.as_str() {
                    "" => "0".into(),
                    quantity => quantity.into(),
                }
            }
            (FieldType::IntOrString, WireValue::Bytes(message)) => match find_part(message, 1)? {
                None | Some(WireValue::Number(0)) => read_integer(find_part(message, 2)?)?.into(),
                Some(_) => read_string(find_part(message, 3)?)?.into(),
            },
            (FieldType::Any, WireValue::Bytes(message)) => {
                if let Some(WireValue::Bytes(json)) = find_part(message, 1)? {
                    self.charge(decoded_size::of_json(json))?;
                }
                read_json(message)?
            }
            (FieldType::Object(index), WireValue::Bytes(message)) => {
                Value::Object(self.read_object(*index, message)?)
            }
            (FieldType::Either(index, other), WireValue::Bytes(message)) => {
                self.read_union(*index, *other, message)?
            }
            // A nested list is a named type in Go, and a wrapper message in protobuf.
            (FieldType::List(shape), WireValue::Bytes(message)) => {
                let mut items = Vec::new();
                for field in Fields::new(message) {
                    items.push(self.read_value(shape, field?.1)?);
                }
                Value::Array(items)
            }
            _ => return Err(mismatch()),
        })
    }

    /// Decodes a union, which has one field per variant. A list is never valid in place of a schema, so its items are
    /// skipped.
    fn read_union(
        &mut self,
        index: usize,
        other: AlternativeType,
        message: &[u8],
    ) -> Result<Value, ProtobufError> {
        let object_field = if other == AlternativeType::Bool { 2 } else { 1 };
        match (find_part(message, object_field)?, other) {
            (Some(WireValue::Bytes(message)), _) => {
                self.read_object(index, message).map(Value::Object)
            }
            (Some(_), _) => Err(mismatch()),
            (None, AlternativeType::Bool) => {
                Ok((read_integer(find_part(message, 1)?)? != 0).into())
            }
            (None, AlternativeType::List) => Ok(Value::Array(Vec::new())),
        }
    }
}

enum FieldLookup<'t> {
    Field(&'t Field),
    /// A struct that is inline in JSON, with its field number path.
    Inline(u32),
    Nothing,
}

/// Looks up field `number` of the message at `number_path`. It is either a JSON field, or an inline struct that
/// contains some.
fn find_field(ty: &Type, number_path: u32, number: u32) -> FieldLookup<'_> {
    let Ok(number) = u8::try_from(number) else { return FieldLookup::Nothing };
    let number_path = number_path << u8::BITS | u32::from(number);
    let is_inside = |field: &Field| {
        (1..u32::BITS / u8::BITS)
            .any(|up| field.wire.number_path >> up.saturating_mul(u8::BITS) == number_path)
    };
    if let Some(field) = ty.fields().iter().find(|field| field.wire.number_path == number_path) {
        FieldLookup::Field(field)
    } else if ty.fields().iter().any(is_inside) {
        FieldLookup::Inline(number_path)
    } else {
        FieldLookup::Nothing
    }
}

fn mismatch() -> ProtobufError {
    ProtobufError::new("the field has the wrong type")
}

/// Whether the value is a Go zero value.
pub(super) fn is_zero(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_f64() == Some(0.0),
        value => *value == Value::Bool(false),
    }
}

/// Finds a field by number in a small message.
fn find_part(message: &[u8], number: u32) -> Result<Option<WireValue<'_>>, Truncated> {
    let mut last = None;
    for field in Fields::new(message) {
        let (field_number, raw) = field?;
        if field_number == number {
            last = Some(raw);
        }
    }
    Ok(last)
}

fn read_string(raw: Option<WireValue<'_>>) -> Result<String, ProtobufError> {
    let bytes = match raw {
        None => return Ok(String::new()),
        Some(WireValue::Bytes(bytes)) => bytes,
        Some(_) => return Err(mismatch()),
    };
    let text = str::from_utf8(bytes).map_err(|_| ProtobufError::new("the text is not UTF-8"))?;
    Ok(text.to_owned())
}

fn read_integer(raw: Option<WireValue<'_>>) -> Result<i64, ProtobufError> {
    match raw {
        None => Ok(0),
        Some(WireValue::Number(number)) => Ok(number.cast_signed()),
        Some(_) => Err(mismatch()),
    }
}

/// Decodes seconds and nanoseconds since the Unix epoch. An empty message is null.
fn read_time(message: &[u8]) -> Result<Value, ProtobufError> {
    if message.is_empty() {
        return Ok(Value::Null);
    }
    let seconds = read_integer(find_part(message, 1)?)?;
    let nanoseconds = read_integer(find_part(message, 2)?)?;
    let seconds = seconds.clamp(time::EARLIEST.as_second(), time::LATEST.as_second());
    let nanoseconds = i32::try_from(nanoseconds).ok();
    let when = nanoseconds.and_then(|nanoseconds| Timestamp::new(seconds, nanoseconds).ok());
    let when = when.ok_or(ProtobufError::new("the timestamp is out of range"))?;
    Ok(time::print_micro_time(when).into())
}

/// JSON inside a message (`FieldsV1`, `RawExtension`).
fn read_json(message: &[u8]) -> Result<Value, ProtobufError> {
    match find_part(message, 1)? {
        None | Some(WireValue::Bytes([])) => Ok(Value::Null),
        Some(WireValue::Bytes(json)) => serde_json::from_slice(json)
            .map_err(|_| ProtobufError::new("the field does not hold JSON")),
        Some(_) => Err(mismatch()),
    }
}

#[cfg(test)]
mod tests;
