//! Canonical JSON encoding of stored objects.
//!
//! Keys are in byte order, without whitespace and without `metadata.resourceVersion`, which is the record's revision
//! and is restored on read. Equal objects have equal bytes, so no-op writes can be detected.

mod fields;

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::Value;

use crate::object;

pub use fields::{fields, pick, value_length};

/// The bytes to store for an object: canonical, and without its resourceVersion.
#[must_use]
pub fn encode(object: &Value) -> Vec<u8> {
    let object = match object::resource_version(object) {
        None => Cow::Borrowed(object),
        Some(_) => {
            let mut bare = object.clone();
            object::set_resource_version(&mut bare, None);
            Cow::Owned(bare)
        }
    };
    let mut bytes = Vec::with_capacity(1024);
    write(&object, &mut bytes);
    // The buffer lives as long as the stored object.
    bytes.shrink_to_fit();
    bytes
}

/// Encodes any JSON value in canonical form, without removing any field.
#[must_use]
pub fn encode_value(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(value, &mut bytes);
    bytes
}

/// Decodes the output of [`encode`].
///
/// # Errors
/// If the bytes are not JSON.
pub fn decode(bytes: &[u8]) -> Result<Value, serde_json::Error> {
    serde_json::from_slice(bytes)
}

/// Appends a value as compact JSON with sorted keys.
fn write(value: &Value, bytes: &mut Vec<u8>) {
    match value {
        Value::Object(map) => {
            // The map is sorted unless some crate in the build turns on serde_json's `preserve_order`.
            if map.keys().is_sorted() {
                return write_entries(map, bytes);
            }
            write_entries(map.iter().collect::<BTreeMap<_, _>>(), bytes);
        }
        Value::Array(items) => {
            bytes.push(b'[');
            for (index, item) in items.iter().enumerate() {
                if index > 0 {
                    bytes.push(b',');
                }
                write(item, bytes);
            }
            bytes.push(b']');
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            write_scalar(value, bytes);
        }
    }
}

fn write_entries<'a>(
    entries: impl IntoIterator<Item = (&'a String, &'a Value)>,
    bytes: &mut Vec<u8>,
) {
    bytes.push(b'{');
    for (index, (key, value)) in entries.into_iter().enumerate() {
        if index > 0 {
            bytes.push(b',');
        }
        write_scalar(key, bytes);
        bytes.push(b':');
        write(value, bytes);
    }
    bytes.push(b'}');
}

fn write_scalar(value: &impl serde::Serialize, bytes: &mut Vec<u8>) {
    // Writing into a Vec cannot fail.
    let _ = serde_json::to_writer(bytes, value);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{decode, encode};

    #[test]
    fn stored_bytes_are_sorted_compact_and_without_resource_version() {
        let object = json!({"metadata": {"name": "a", "resourceVersion": "7"}, "data": {"b": "x\n", "a": "1"}, "list": [1, true, null]});
        let bytes = encode(&object);
        assert_eq!(
            String::from_utf8_lossy(&bytes),
            r#"{"data":{"a":"1","b":"x\n"},"list":[1,true,null],"metadata":{"name":"a"}}"#
        );
        assert_eq!(encode(&decode(&bytes).expect("JSON")), bytes);
    }
}
