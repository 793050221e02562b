//! Encoder for Kubernetes protobuf responses. It converts compact JSON in a single pass, without building a tree.
//!
//! A struct that is inline in JSON is written once for each of its fields. Protobuf decoders merge the occurrences.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{MAGIC, ProtobufError, mismatch};
use crate::canonical::value_length;
use crate::kind::Kind;
use crate::protobuf::Message;
use crate::schema::tree::{AlternativeType, FieldType, Tree};
use crate::time;

type Result<T = ()> = std::result::Result<T, ProtobufError>;

/// Converts an object in compact JSON to its protobuf message, without the envelope. Fields that the kind lacks are
/// omitted.
///
/// # Errors
/// If the JSON is malformed, or a field has the wrong type.
pub fn write_protobuf(kind: &Kind, json: &[u8]) -> Result<Vec<u8>> {
    let FieldType::Object(index) = kind.schema.root() else { return Err(mismatch()) };
    let rest = str::from_utf8(json).map_err(|_| malformed())?;
    let mut writer =
        Writer { tree: kind.schema.tree(), rest, out: Message::with_capacity(json.len()) };
    writer.write_object(*index)?;
    Ok(writer.out.into_bytes())
}

/// Returns the bytes that precede a message of this length in a response: the magic number and the start of the
/// envelope.
#[must_use]
pub fn protobuf_envelope(api_version: &str, kind: &str, length: usize) -> Vec<u8> {
    let mut out = Message::with_capacity(64);
    out.raw(MAGIC);
    let type_meta = out.open(1);
    out.bytes(1, api_version.as_bytes());
    out.bytes(2, kind.as_bytes());
    out.close(type_meta);
    out.header(2, length);
    out.into_bytes()
}

fn malformed() -> ProtobufError {
    ProtobufError::new("the object is not compact JSON")
}

struct Writer<'a> {
    tree: &'a Tree,
    /// The unread input.
    rest: &'a str,
    out: Message,
}

impl<'a> Writer<'a> {
    /// Consumes `prefix` if the input starts with it.
    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// Consumes a JSON value and returns its text.
    fn take_token(&mut self) -> Result<&'a str> {
        let parts =
            value_length(self.rest.as_bytes()).and_then(|at| self.rest.split_at_checked(at));
        let (token, rest) = parts.ok_or_else(malformed)?;
        self.rest = rest;
        Ok(token)
    }

    fn parse<T: std::str::FromStr>(&mut self) -> Result<T> {
        self.take_token()?.parse().map_err(|_| mismatch())
    }

    fn take_string(&mut self) -> Result<Cow<'a, str>> {
        let text = self.rest.strip_prefix('"').ok_or_else(mismatch)?;
        let end = memchr::memchr2(b'"', b'\\', text.as_bytes()).ok_or_else(malformed)?;
        let (plain, rest) = text.split_at(end);
        if let Some(rest) = rest.strip_prefix('"') {
            self.rest = rest;
            return Ok(plain.into());
        }
        serde_json::from_str(self.take_token()?).map(Cow::Owned).map_err(|_| malformed())
    }

    /// Calls `write_member` for every member of the array or object with these brackets.
    fn for_each_member(
        &mut self,
        [open, close]: [&str; 2],
        mut write_member: impl FnMut(&mut Self) -> Result,
    ) -> Result {
        if !self.skip(open) {
            return Err(mismatch());
        }
        while !self.skip(close) {
            write_member(self)?;
            self.skip(",");
        }
        Ok(())
    }

    fn for_each_entry(&mut self, mut write_entry: impl FnMut(&mut Self, &str) -> Result) -> Result {
        self.for_each_member(["{", "}"], |this| {
            let name = this.take_string()?;
            this.skip(":");
            write_entry(this, &name).map_err(|error| error.within(&name))
        })
    }

    fn write_nested(&mut self, number: u32, content: impl FnOnce(&mut Self) -> Result) -> Result {
        let start = self.out.open(number);
        content(self)?;
        self.out.close(start);
        Ok(())
    }

    fn write_object(&mut self, index: usize) -> Result {
        let ty = self.tree.ty(index);
        self.for_each_entry(|this, name| match ty.field(name) {
            Some(field) if field.wire.number_path != 0 && !this.rest.starts_with('n') => {
                this.write_inline(field.wire.number_path, &field.shape)
            }
            _ => this.take_token().map(drop),
        })
    }

    /// Writes a field inside the messages that its path of field numbers names.
    fn write_inline(&mut self, number_path: u32, shape: &FieldType) -> Result {
        match number_path.ilog2() & !7 {
            0 => self.write_field(number_path, shape),
            shift => {
                let outer = number_path >> shift;
                self.write_nested(outer, |this| {
                    this.write_inline(number_path ^ (outer << shift), shape)
                })
            }
        }
    }

    /// Writes a field, which is repeated if it is a list or a map.
    fn write_field(&mut self, number: u32, shape: &FieldType) -> Result {
        match shape {
            FieldType::List(item) => {
                self.for_each_member(["[", "]"], |this| this.write_value(number, item))
            }
            FieldType::Map(item) => self.for_each_entry(|this, key| {
                this.write_nested(number, |this| {
                    this.out.bytes(1, key.as_bytes());
                    this.write_value(2, item)
                })
            }),
            shape => self.write_value(number, shape),
        }
    }

    /// Consumes one JSON value and writes it as field `number`. Null becomes the zero value.
    fn write_value(&mut self, number: u32, shape: &FieldType) -> Result {
        if self.skip("null") {
            match shape {
                FieldType::Bool | FieldType::Int32 | FieldType::Int64 => self.out.number(number, 0),
                FieldType::Double => self.out.fixed(number, 0),
                _ => self.out.bytes(number, &[]),
            }
            return Ok(());
        }
        match shape {
            FieldType::Bool => {
                self.parse::<bool>().map(|value| self.out.number(number, value.into()))
            }
            FieldType::Int32 | FieldType::Int64 => {
                self.parse::<i64>().map(|value| self.out.number(number, value.cast_unsigned()))
            }
            FieldType::Double => {
                self.parse::<f64>().map(|value| self.out.fixed(number, value.to_bits()))
            }
            FieldType::String => {
                self.take_string().map(|value| self.out.bytes(number, value.as_bytes()))
            }
            FieldType::Bytes => {
                let bytes = STANDARD.decode(&*self.take_string()?).map_err(|_| mismatch())?;
                self.out.bytes(number, &bytes);
                Ok(())
            }
            shape => self.write_nested(number, |this| this.write_message(shape)),
        }
    }

    /// Writes the fields of a value that is a message in protobuf.
    fn write_message(&mut self, shape: &FieldType) -> Result {
        let is_string = self.rest.starts_with('"');
        match shape {
            FieldType::Object(index) => self.write_object(*index),
            FieldType::Time | FieldType::MicroTime => {
                let time = time::parse_time(&self.take_string()?).ok_or_else(mismatch)?;
                // Before 1970, the fraction is negative here, but not in protobuf.
                let fraction = i64::from(time.subsec_nanosecond());
                let seconds = time.as_second().saturating_sub((fraction < 0).into());
                self.out.number(1, seconds.cast_unsigned());
                self.out.number(2, fraction.rem_euclid(1_000_000_000).cast_unsigned());
                Ok(())
            }
            FieldType::Quantity if is_string => self.write_value(1, &FieldType::String),
            FieldType::Quantity | FieldType::Any => {
                self.take_token().map(|json| self.out.bytes(1, json.as_bytes()))
            }
            FieldType::IntOrString if is_string => {
                self.out.number(1, 1);
                self.write_value(3, &FieldType::String)
            }
            FieldType::IntOrString => self.write_value(2, &FieldType::Int32),
            FieldType::Either(index, other) => self.write_union(&FieldType::Object(*index), *other),
            // A nested list is a wrapper message.
            shape => self.write_field(1, shape),
        }
    }

    fn write_union(&mut self, schema: &FieldType, other: AlternativeType) -> Result {
        match (other, self.rest.starts_with('{')) {
            (AlternativeType::Bool, true) => {
                self.out.number(1, 1);
                self.write_value(2, schema)
            }
            (AlternativeType::Bool, false) => self.write_value(1, &FieldType::Bool),
            (AlternativeType::List, true) => self.write_value(1, schema),
            (AlternativeType::List, false) => self.for_each_member(["[", "]"], |this| {
                this.write_value(
                    2,
                    if this.rest.starts_with('"') { &FieldType::String } else { schema },
                )
            }),
        }
    }
}
