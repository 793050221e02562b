//! Protobuf encoding of the OpenAPI v2 document: the needed subset of `openapiv2/OpenAPIv2.proto` (gnostic).
//!
//! Protobuf merges repeated occurrences of a message field, so paths and definitions are written one by one.

use podium_types::openapi::each_definition;
use podium_types::protobuf::Message;
use serde_json::{Map, Value};

use super::{each_path, info};
use crate::registry::Resources;

/// Encodes the OpenAPI v2 document as a protobuf `Document` message.
pub(super) fn document(resources: &Resources) -> Vec<u8> {
    let mut document = Message::default();
    document.bytes(1, b"2.0");
    let mut info_message = Message::default();
    info_message.text(1, &info()["title"]);
    info_message.text(2, &info()["version"]);
    document.message(2, &info_message);
    each_path(resources, |path, item| {
        document.message(8, &Message::nested(2, &named(path, &path_item(item))));
    });
    each_definition(resources.all().map(AsRef::as_ref), |name, definition| {
        document.message(9, &Message::nested(1, &named(name, &schema(definition))));
    });
    document.into_bytes()
}

/// Methods for writing JSON values of the OpenAPI document as protobuf fields.
trait Values {
    /// Writes a string field. Skips empty strings and other types.
    fn text(&mut self, field: u32, value: &Value);
    fn texts(&mut self, field: u32, value: &Value);
    fn flag(&mut self, field: u32, value: &Value);
    fn double(&mut self, field: u32, value: &Value);
    /// Writes the `x-` vendor extensions.
    fn extensions(&mut self, field: u32, object: &Map<String, Value>);
}

impl Values for Message {
    fn text(&mut self, field: u32, value: &Value) {
        if let Some(text) = value.as_str().filter(|text| !text.is_empty()) {
            self.bytes(field, text.as_bytes());
        }
    }

    fn texts(&mut self, field: u32, value: &Value) {
        for value in value.as_array().into_iter().flatten() {
            self.text(field, value);
        }
    }

    fn flag(&mut self, field: u32, value: &Value) {
        if value == &Value::Bool(true) {
            self.number(field, 1);
        }
    }

    fn double(&mut self, field: u32, value: &Value) {
        if let Some(number) = value.as_f64() {
            self.fixed(field, number.to_bits());
        }
    }

    fn extensions(&mut self, field: u32, object: &Map<String, Value>) {
        for (name, value) in object.iter().filter(|(name, _)| name.starts_with("x-")) {
            self.message(field, &named(name, &any(value)));
        }
    }
}

/// Encodes one map entry as a message with a name and a value.
fn named(name: &str, value: &Message) -> Message {
    let mut entry = Message::default();
    entry.bytes(1, name.as_bytes());
    entry.message(2, value);
    entry
}

/// Encodes an `Any` message, which holds YAML text. JSON is valid YAML.
fn any(value: &Value) -> Message {
    let mut any = Message::default();
    any.bytes(2, value.to_string().as_bytes());
    any
}

/// Encodes a `Schema` message.
fn schema(schema: &Value) -> Message {
    let mut message = Message::default();
    let Some(object) = schema.as_object() else { return message };
    for (name, value) in object {
        match name.as_str() {
            "$ref" => message.text(1, value),
            "format" => message.text(2, value),
            "title" => message.text(3, value),
            "description" => message.text(4, value),
            "default" => message.message(5, &any(value)),
            "pattern" => message.text(13, value),
            "required" => message.texts(19, value),
            "enum" => {
                value
                    .as_array()
                    .into_iter()
                    .flatten()
                    .for_each(|allowed| message.message(20, &any(allowed)));
            }
            "additionalProperties" => {
                let mut item = Message::default();
                match value {
                    Value::Bool(_) => item.flag(2, value),
                    value => item.message(1, &self::schema(value)),
                }
                message.message(21, &item);
            }
            "type" => {
                let mut types = Message::default();
                types.text(1, value);
                message.message(22, &types);
            }
            "items" => message.message(23, &Message::nested(1, &self::schema(value))),
            "properties" => {
                let mut properties = Message::default();
                for (name, value) in value.as_object().into_iter().flatten() {
                    properties.message(1, &named(name, &self::schema(value)));
                }
                message.message(25, &properties);
            }
            bound => self::bound(&mut message, bound, value),
        }
    }
    message.extensions(31, object);
    message
}

/// Writes a schema's value constraints.
fn bound(message: &mut Message, name: &str, value: &Value) {
    const AMOUNTS: [(&str, u32); 6] = [
        ("maxLength", 11),
        ("minLength", 12),
        ("maxItems", 14),
        ("minItems", 15),
        ("maxProperties", 17),
        ("minProperties", 18),
    ];
    match name {
        "multipleOf" => message.double(6, value),
        "maximum" => message.double(7, value),
        "exclusiveMaximum" => message.flag(8, value),
        "minimum" => message.double(9, value),
        "exclusiveMinimum" => message.flag(10, value),
        "uniqueItems" => message.flag(16, value),
        _ => {
            let amount = AMOUNTS.iter().find(|(keyword, _)| *keyword == name);
            if let (Some((_, field)), Some(amount)) = (amount, value.as_u64()) {
                message.number(*field, amount);
            }
        }
    }
}

/// Encodes a `PathItem` message.
fn path_item(item: &Value) -> Message {
    let mut message = Message::default();
    for (field, method) in [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")] {
        if let Some(Value::Object(fields)) = item.get(method) {
            message.message(field, &operation(fields));
        }
    }
    parameters(&mut message, 9, &item["parameters"]);
    message
}

/// Encodes an `Operation` message.
fn operation(operation: &Map<String, Value>) -> Message {
    let mut message = Message::default();
    let field = |name| operation.get(name).unwrap_or(&Value::Null);
    message.texts(6, field("produces"));
    message.texts(7, field("consumes"));
    parameters(&mut message, 8, field("parameters"));
    let mut responses = Message::default();
    for (code, response) in field("responses").as_object().into_iter().flatten() {
        let mut encoded = Message::default();
        encoded.text(1, &response["description"]);
        encoded.message(2, &Message::nested(1, &schema(&response["schema"])));
        responses.message(1, &named(code, &Message::nested(1, &encoded)));
    }
    message.message(9, &responses);
    message.extensions(13, operation);
    message
}

/// Writes each parameter as a `ParametersItem` message.
#[allow(clippy::arithmetic_side_effects, reason = "constant field numbers")]
fn parameters(message: &mut Message, field: u32, parameters: &Value) {
    for parameter in parameters.as_array().into_iter().flatten() {
        let mut fields = Message::default();
        let location = parameter["in"].as_str();
        let item = if location == Some("body") {
            fields.text(2, &parameter["name"]);
            fields.text(3, &parameter["in"]);
            fields.flag(4, &parameter["required"]);
            fields.message(5, &schema(&parameter["schema"]));
            Message::nested(1, &fields)
        } else {
            fields.flag(1, &parameter["required"]);
            fields.text(2, &parameter["in"]);
            fields.text(3, &parameter["description"]);
            fields.text(4, &parameter["name"]);
            // Query parameters have an extra `allowEmptyValue` field, which shifts later field numbers by one.
            let (variant, shift) = if location == Some("path") { (4, 0) } else { (3, 1) };
            fields.text(5 + shift, &parameter["type"]);
            fields.flag(19 + shift, &parameter["uniqueItems"]);
            Message::nested(2, &Message::nested(variant, &fields))
        };
        message.message(field, &Message::nested(1, &item));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(message: &Message, expected: &[&[u8]]) {
        let expected = expected.concat().escape_ascii().to_string();
        assert_eq!(message.clone().into_bytes().escape_ascii().to_string(), expected);
    }

    #[test]
    fn numbers_and_strings_use_protobuf_encoding() {
        let mut message = Message::default();
        message.number(1, 150);
        message.text(2, &json!("testing"));
        message.text(3, &json!(""));
        message.flag(16, &json!(true));
        message.double(7, &json!(1));
        check(
            &message,
            &[b"\x08\x96\x01", b"\x12\x07testing", b"\x80\x01\x01", b"\x39\0\0\0\0\0\0\xf0\x3f"],
        );
    }

    #[test]
    fn schema_encodes_properties_type_and_extensions() {
        let written = schema(&json!({
            "type": "object", "properties": {"a": {"$ref": "#/definitions/A"}}, "x-m": [1], "maxItems": 3,
        }));
        check(
            &written,
            &[
                b"\x70\x03",
                b"\xca\x01\x18\x0a\x16\x0a\x01a\x12\x11\x0a\x0f#/definitions/A",
                b"\xb2\x01\x08\x0a\x06object",
                b"\xfa\x01\x0c\x0a\x03x-m\x12\x05\x12\x03[1]",
            ],
        );
    }

    #[test]
    fn patch_parameters_are_where_kubectl_expects_them() {
        let written = path_item(&json!({
            "patch": {"parameters": [{"name": "dryRun", "in": "query"}]},
            "parameters": [{"name": "n", "in": "path", "required": true}],
        }));
        check(
            &written,
            &[
                b"\x42\x19\x42\x15\x0a\x13\x12\x11\x1a\x0f\x12\x05query\x22\x06dryRun\x4a\0",
                b"\x4a\x11\x0a\x0f\x12\x0d\x22\x0b\x08\x01\x12\x04path\x22\x01n",
            ],
        );
    }
}
