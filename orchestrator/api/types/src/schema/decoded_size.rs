//! How much memory the structure of a body takes once it is read, told before it is: five bytes of JSON can be a map of six hundred.

use serde_json::Value;

/// A map that is not empty has a whole node of a B-tree.
pub const MAP_BYTES: usize = 640;
/// An item of a list or a map, and as much again that is kept free for the next ones.
pub const ITEM_BYTES: usize = 64;
/// Of one body. An EndpointSlice with the thousand endpoints that it may have takes a quarter of this.
pub const BYTES_MAX: usize = 12 << 20;

/// What the maps and lists of this JSON take, without its texts. Nothing, if it begins as neither does.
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

/// About the same of a value in memory, with its texts; and how many maps and lists stand in each other in it.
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
    fn structure_weighs_and_texts_that_look_like_it_do_not() {
        assert_eq!(of_json(br#" {"a": "{[,\"{", "b\\": [{}]}"#), MAP_BYTES + 3 * ITEM_BYTES);
        assert_eq!(of_json(b"a: {b: c}"), 0);
    }
}
