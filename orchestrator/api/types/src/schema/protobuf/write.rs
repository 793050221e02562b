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

/// Converts an object in compact JSON to its protobuf message, without the envelope. Fields that the kind lacks are omitted.
///
/// # Errors
/// If the JSON is malformed, or a field has the wrong type.
pub fn write_protobuf(kind: &Kind, json: &[u8]) -> Result<Vec<u8>> {
    let FieldType::Object(index) = kind.schema.root() else { return Err(mismatch()) };
    let rest = str::from_utf8(json).map_err(|_| malformed())?;
    let mut writer =
        Writer { tree: kind.schema.tree(), rest, out: Message::with_capacity(json.len()) };
    writer.object(*index)?;
    Ok(writer.out.into_bytes())
}

/// Returns the bytes that precede a message of this length in a response: the magic number and the start of the envelope.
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
    fn token(&mut self) -> Result<&'a str> {
        let parts =
            value_length(self.rest.as_bytes()).and_then(|at| self.rest.split_at_checked(at));
        let (token, rest) = parts.ok_or_else(malformed)?;
        self.rest = rest;
        Ok(token)
    }

    fn parse<T: std::str::FromStr>(&mut self) -> Result<T> {
        self.token()?.parse().map_err(|_| mismatch())
    }

    fn string(&mut self) -> Result<Cow<'a, str>> {
        let text = self.rest.strip_prefix('"').ok_or_else(mismatch)?;
        let end = memchr::memchr2(b'"', b'\\', text.as_bytes()).ok_or_else(malformed)?;
        let (plain, rest) = text.split_at(end);
        if let Some(rest) = rest.strip_prefix('"') {
            self.rest = rest;
            return Ok(plain.into());
        }
        serde_json::from_str(self.token()?).map(Cow::Owned).map_err(|_| malformed())
    }

    /// Calls `each` for every member of the array or object with these brackets.
    fn members(
        &mut self,
        [open, close]: [&str; 2],
        mut each: impl FnMut(&mut Self) -> Result,
    ) -> Result {
        if !self.skip(open) {
            return Err(mismatch());
        }
        while !self.skip(close) {
            each(self)?;
            self.skip(",");
        }
        Ok(())
    }

    fn entries(&mut self, mut each: impl FnMut(&mut Self, &str) -> Result) -> Result {
        self.members(["{", "}"], |this| {
            let name = this.string()?;
            this.skip(":");
            each(this, &name).map_err(|error| error.within(&name))
        })
    }

    fn nested(&mut self, number: u32, content: impl FnOnce(&mut Self) -> Result) -> Result {
        let start = self.out.open(number);
        content(self)?;
        self.out.close(start);
        Ok(())
    }

    fn object(&mut self, index: usize) -> Result {
        let ty = self.tree.ty(index);
        self.entries(|this, name| match ty.field(name) {
            Some(field) if field.wire.number_path != 0 && !this.rest.starts_with('n') => {
                this.inline(field.wire.number_path, &field.shape)
            }
            _ => this.token().map(drop),
        })
    }

    /// Writes a field inside the messages that its path of field numbers names.
    fn inline(&mut self, number_path: u32, shape: &FieldType) -> Result {
        match number_path.ilog2() & !7 {
            0 => self.field(number_path, shape),
            shift => {
                let outer = number_path >> shift;
                self.nested(outer, |this| this.inline(number_path ^ (outer << shift), shape))
            }
        }
    }

    /// Writes a field, which is repeated if it is a list or a map.
    fn field(&mut self, number: u32, shape: &FieldType) -> Result {
        match shape {
            FieldType::List(item) => self.members(["[", "]"], |this| this.value(number, item)),
            FieldType::Map(item) => self.entries(|this, key| {
                this.nested(number, |this| {
                    this.out.bytes(1, key.as_bytes());
                    this.value(2, item)
                })
            }),
            shape => self.value(number, shape),
        }
    }

    fn value(&mut self, number: u32, shape: &FieldType) -> Result {
        if self.skip("null") {
            match shape {
                FieldType::Bool | FieldType::Int32 | FieldType::Int64 => self.out.number(number, 0),
                FieldType::Double => self.out.fixed(number, 0),
                _ => self.out.bytes(number, &[]),
            }
            return Ok(());
        }
        match shape {
            FieldType::Bool => self.parse::<bool>().map(|it| self.out.number(number, it.into())),
            FieldType::Int32 | FieldType::Int64 => {
                self.parse::<i64>().map(|it| self.out.number(number, it.cast_unsigned()))
            }
            FieldType::Double => self.parse::<f64>().map(|it| self.out.fixed(number, it.to_bits())),
            FieldType::String => self.string().map(|it| self.out.bytes(number, it.as_bytes())),
            FieldType::Bytes => {
                let bytes = STANDARD.decode(&*self.string()?).map_err(|_| mismatch())?;
                self.out.bytes(number, &bytes);
                Ok(())
            }
            shape => self.nested(number, |this| this.message(shape)),
        }
    }

    /// Writes the fields of a value that is a message in protobuf.
    fn message(&mut self, shape: &FieldType) -> Result {
        let is_string = self.rest.starts_with('"');
        match shape {
            FieldType::Object(index) => self.object(*index),
            FieldType::Time | FieldType::MicroTime => {
                let time = time::parse_time(&self.string()?).ok_or_else(mismatch)?;
                // Before 1970, the fraction is negative here, but not in protobuf.
                let fraction = i64::from(time.subsec_nanosecond());
                let seconds = time.as_second().saturating_sub((fraction < 0).into());
                self.out.number(1, seconds.cast_unsigned());
                self.out.number(2, fraction.rem_euclid(1_000_000_000).cast_unsigned());
                Ok(())
            }
            FieldType::Quantity if is_string => self.value(1, &FieldType::String),
            FieldType::Quantity | FieldType::Any => {
                self.token().map(|it| self.out.bytes(1, it.as_bytes()))
            }
            FieldType::IntOrString if is_string => {
                self.out.number(1, 1);
                self.value(3, &FieldType::String)
            }
            FieldType::IntOrString => self.value(2, &FieldType::Int32),
            FieldType::Either(index, other) => self.either(&FieldType::Object(*index), *other),
            // A nested list is a wrapper message.
            shape => self.field(1, shape),
        }
    }

    fn either(&mut self, schema: &FieldType, other: AlternativeType) -> Result {
        match (other, self.rest.starts_with('{')) {
            (AlternativeType::Bool, true) => {
                self.out.number(1, 1);
                self.value(2, schema)
            }
            (AlternativeType::Bool, false) => self.value(1, &FieldType::Bool),
            (AlternativeType::List, true) => self.value(1, schema),
            (AlternativeType::List, false) => self.members(["[", "]"], |this| {
                this.value(2, if this.rest.starts_with('"') { &FieldType::String } else { schema })
            }),
        }
    }
}
