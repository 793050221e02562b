//! Estimate of a request body's decoded memory size, computed before parsing. Five bytes of JSON can decode to a 600-byte map.

use serde_json::Value;

/// The estimated memory of a non-empty map, which allocates a full B-tree node.
pub const MAP_BYTES: usize = 640;
/// The estimated memory of one list or map item, including the same amount of spare capacity.
pub const ITEM_BYTES: usize = 64;
/// The limit on the estimated memory of one decoded request body. An EndpointSlice with the maximum of 1,000 endpoints uses a quarter of
/// it.
pub const BYTES_MAX: usize = 12 << 20;

/// Estimates the memory of the maps and lists in this JSON, excluding strings. Returns 0 unless it starts with a map or a list.
#[must_use]
pub fn of_json(json: &[u8]) -> usize {
    let json = json.trim_ascii_start();
    if !matches!(json.first(), Some(b'{' | b'[')) {
        return 0;
    }
    let (mut bytes, mut in_text, mut weight) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match (byte, in_text) {
            (b'"', _) => in_text = !in_text,
            (b'\\', true) => _ = bytes.next(),
            (b'{', false) if bytes.as_slice().first() != Some(&b'}') => weight += MAP_BYTES,
            (b'[', false) => weight += 2 * ITEM_BYTES,
            (b',', false) => weight += ITEM_BYTES,
            _ => {}
        }
    }
    weight
}

/// Returns the estimated memory of a parsed value, including strings, and its nesting depth.
pub(crate) fn of_value(value: &Value) -> (usize, usize) {
    let add = |(bytes, depth): (usize, usize), (name_bytes, item): (usize, &Value)| {
        let (more, deeper) = of_value(item);
        (bytes + ITEM_BYTES + name_bytes + more, depth.max(deeper + 1))
    };
    match value {
        Value::Object(map) => {
            map.iter().map(|(name, item)| (name.len(), item)).fold((MAP_BYTES, 1), add)
        }
        Value::Array(items) => items.iter().map(|item| (0, item)).fold((ITEM_BYTES, 1), add),
        Value::String(text) => (text.len(), 0),
        _ => (0, 0),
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
