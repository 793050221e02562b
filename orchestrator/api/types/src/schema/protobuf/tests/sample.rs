//! Generator of random objects and their protobuf bodies. The API server's tests verify the field numbers against
//! bodies captured from kubectl and Helm.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::MAGIC;
use crate::kind::Kind;
use crate::schema::tree::{AlternativeType, Field, FieldType, Tree};
use crate::time::print_micro_time;

/// Generates an object in which most fields have a value. Returns it as JSON and as a protobuf body.
pub(super) fn sample(kind: &Kind, seed: u64) -> (Value, Vec<u8>) {
    let (mut object, content) = Generator(seed, 0).value(kind.schema.root(), 2);
    object["apiVersion"] = json!(kind.api_version());
    object["kind"] = json!(kind.name);
    let what = [bytes(1, kind.api_version()), bytes(2, &*kind.name)].concat();
    (object, [MAGIC, &bytes(1, what), &content].concat())
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut encoded = Vec::new();
    while value >= 0x80 {
        encoded.push(value as u8 | 0x80);
        value >>= 7;
    }
    encoded.push(value as u8);
    encoded
}

fn number(field: u8, value: i64) -> Vec<u8> {
    [varint(u64::from(field) << 3), varint(value.cast_unsigned())].concat()
}

fn bytes(field: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    [&varint(u64::from(field) << 3 | 2), &varint(content.len() as u64), content].concat()
}

/// The RNG state and the current nesting depth of CRD schemas.
struct Generator(u64, usize);

impl Generator {
    fn roll(&mut self) -> i32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 32) as i32
    }

    /// Generates one nonzero value. Returns it as JSON and encoded as protobuf field number `at`.
    fn value(&mut self, shape: &FieldType, at: u8) -> (Value, Vec<u8>) {
        let count = i64::from(self.roll() | 1);
        let text = format!("ü{count}");
        match shape {
            FieldType::Bool => (json!(true), number(at, 1)),
            FieldType::Int32 => (json!(count), number(at, count)),
            FieldType::Int64 => (json!(count << 20), number(at, count << 20)),
            FieldType::Double => {
                let head = varint(u64::from(at) << 3 | 1);
                (json!(0.5), [&head[..], &0.5_f64.to_le_bytes()].concat())
            }
            FieldType::String => (json!(text), bytes(at, text)),
            FieldType::Bytes => (json!(STANDARD.encode(&text)), bytes(at, text)),
            FieldType::Time | FieldType::MicroTime => {
                let time = Timestamp::from_second(count).expect("a time");
                (json!(print_micro_time(time)), bytes(at, number(1, count)))
            }
            FieldType::Quantity => {
                (json!(format!("{count}m")), bytes(at, bytes(1, format!("{count}m"))))
            }
            FieldType::IntOrString if count < 0 => (json!(count), bytes(at, number(2, count))),
            FieldType::IntOrString => {
                (json!(text), bytes(at, [number(1, 1), bytes(3, text)].concat()))
            }
            FieldType::Any => {
                let any = json!({text: count});
                (any.clone(), bytes(at, bytes(1, any.to_string())))
            }
            FieldType::Object(index) => {
                let ty = Tree::built_in().ty(*index);
                let deeper = usize::from(ty.name() == "JSONSchemaProps");
                self.1 += deeper;
                let (object, message) = self.object(if self.1 > 2 { &[] } else { ty.fields() });
                self.1 -= deeper;
                (object, bytes(at, message))
            }
            FieldType::Either(_, AlternativeType::Bool) if count < 0 => {
                (json!(true), bytes(at, number(1, 1)))
            }
            FieldType::Either(index, other) => {
                let field = if *other == AlternativeType::Bool { 2 } else { 1 };
                let (object, message) = self.value(&FieldType::Object(*index), field);
                (object, bytes(at, message))
            }
            FieldType::List(_) | FieldType::Map(_) => {
                let (items, message) = self.field(shape, 1);
                (items, bytes(at, message))
            }
        }
    }

    /// Generates a field as JSON and as protobuf. In protobuf, lists and maps repeat the field once per item.
    fn field(&mut self, shape: &FieldType, at: u8) -> (Value, Vec<u8>) {
        let places = 0..=self.roll().rem_euclid(2);
        let (value, parts): (Value, Vec<Vec<u8>>) = match shape {
            FieldType::List(item) => {
                let (items, parts) = places.map(|_| self.value(item, at)).unzip();
                (Value::Array(items), parts)
            }
            FieldType::Map(item) => {
                let entry = |place: i32| {
                    let (key, (value, encoded)) = (place.to_string(), self.value(item, 2));
                    let encoded = bytes(at, [bytes(1, &key), encoded].concat());
                    ((key, value), encoded)
                };
                let (entries, parts) = places.map(entry).unzip();
                (Value::Object(entries), parts)
            }
            shape => return self.value(shape, at),
        };
        (value, parts.concat())
    }

    fn object(&mut self, fields: &[Field]) -> (Value, Vec<u8>) {
        let (mut object, mut message) = (Map::new(), Vec::new());
        for field in fields {
            let mut number_path =
                field.wire.number_path.to_le_bytes().into_iter().filter(|number| *number != 0);
            let Some(innermost) = number_path.next().filter(|_| self.roll() % 5 != 0) else {
                continue;
            };
            let (value, encoded) = self.field(&field.shape, innermost);
            object.insert(field.name.to_string(), value);
            message.extend(number_path.fold(encoded, |inner, around| bytes(around, inner)));
        }
        (Value::Object(object), message)
    }
}
