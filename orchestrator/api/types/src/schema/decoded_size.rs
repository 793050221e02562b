//! Estimate of a request body's decoded memory size, computed before parsing. Five bytes of JSON can decode to a
//! 600-byte map.

use serde_json::Value;

/// The estimated memory of a non-empty map, which allocates a full B-tree node.
pub const MAP_BYTES: usize = 640;
/// The estimated memory of one list or map item, doubled to allow for spare capacity.
pub const ITEM_BYTES: usize = 64;
/// The limit on the estimated memory of one decoded request body. An EndpointSlice with the maximum of 1,000 endpoints
/// uses a quarter of it.
pub const BYTES_MAX: usize = 12 << 20;

/// Estimates the memory of the maps and lists in this JSON, excluding strings. Returns 0 unless it starts with a map or
/// a list.
#[must_use]
pub fn of_json(json: &[u8]) -> usize {
    let json = json.trim_ascii_start();
    if !matches!(json.first(), Some(b'{' | b'[')) {
        return 0;
    }
    let mut bytes = json.iter();
    let mut in_string = false;
    let mut estimate = 0;
    while let Some(byte) = bytes.next() {
        match (byte, in_string) {
            (b'"', _) => in_string = !in_string,
            (b'\\', true) => _ = bytes.next(),
            (b'{', false) if bytes.as_slice().first() != Some(&b'}') => estimate += MAP_BYTES,
            (b'[', false) => estimate += 2 * ITEM_BYTES,
            (b',', false) => estimate += ITEM_BYTES,
            _ => {}
        }
    }
    estimate
}

/// The size of a parsed value.
pub(crate) struct ValueSize {
    /// The estimated memory, including strings.
    pub(crate) bytes: usize,
    /// The nesting depth, which is 0 for a scalar.
    pub(crate) depth: usize,
}

impl ValueSize {
    /// Adds an item of a list or a map, whose key has `key_bytes`.
    fn add_item(self, key_bytes: usize, item: &Value) -> Self {
        let item = of_value(item);
        Self {
            bytes: self.bytes + ITEM_BYTES + key_bytes + item.bytes,
            depth: self.depth.max(item.depth + 1),
        }
    }
}

/// Estimates the size of a parsed value.
pub(crate) fn of_value(value: &Value) -> ValueSize {
    match value {
        Value::Object(map) => {
            let empty = ValueSize { bytes: MAP_BYTES, depth: 1 };
            map.iter().fold(empty, |size, (key, item)| size.add_item(key.len(), item))
        }
        Value::Array(items) => {
            let empty = ValueSize { bytes: ITEM_BYTES, depth: 1 };
            items.iter().fold(empty, |size, item| size.add_item(0, item))
        }
        Value::String(text) => ValueSize { bytes: text.len(), depth: 0 },
        _ => ValueSize { bytes: 0, depth: 0 },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_estimate_ignores_brackets_inside_strings() {
        assert_eq!(of_json(br#" {"a": "{[,\"{", "b\\": [{}]}"#), MAP_BYTES + 3 * ITEM_BYTES);
        assert_eq!(of_json(b"a: {b: c}"), 0);
    }
}
