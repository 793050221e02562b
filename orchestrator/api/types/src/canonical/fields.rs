//! Extraction of raw field values from a JSON object without parsing the other fields.
//!
//! `serde_json` offers this through its `raw_value` feature. However, that feature gives one field name a special
//! meaning: its string value is parsed as JSON, which bypasses the nesting limit. No Podium crate may enable the
//! feature.

/// Iterates over the raw name and value of each field in compact JSON. Yields nothing if the input is not an object.
pub fn fields(object: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = object.strip_prefix('{').unwrap_or_default();
    std::iter::from_fn(move || {
        let (name, tail) = rest.split_at_checked(value_length(rest.as_bytes())?)?;
        let tail = tail.strip_prefix(':')?;
        let (value, tail) = tail.split_at_checked(value_length(tail.as_bytes())?)?;
        rest = tail.strip_prefix(',').unwrap_or_default();
        Some((name.strip_prefix('"')?.strip_suffix('"')?, value))
    })
}

/// Extracts several raw field values in one pass. Absent and null fields are `None`.
#[must_use]
pub fn pick<'a, const N: usize>(object: &'a str, names: [&str; N]) -> [Option<&'a str>; N] {
    let mut values = [None; N];
    for (name, value) in fields(object).filter(|(_, value)| *value != "null") {
        if let Some(index) = names.iter().position(|requested| *requested == name) {
            values[index] = Some(value);
        }
    }
    values
}

/// Returns the length of the field name or value at the start of `json`, which is part of a compact JSON object or
/// array.
#[must_use]
pub fn value_length(json: &[u8]) -> Option<usize> {
    let mut offset = 0;
    let mut depth = 0_usize;
    loop {
        match json.get(offset)? {
            b',' | b':' | b'}' | b']' if depth == 0 => return (offset > 0).then_some(offset),
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            b'"' => loop {
                offset += 1 + memchr::memchr2(b'"', b'\\', json.get(offset + 1..)?)?;
                if json[offset] == b'"' {
                    break;
                }
                offset += 1;
            },
            _ => {}
        }
        offset += 1;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::pick;

    #[test]
    fn field_lookup_skips_nested_and_escaped_content() {
        let object = json!({"a": "\",\"c\":{é\\", "b": [{"c": 1}, "]"], "c": {"d": []}, "e": null, "f": 1.5});
        let text = object.to_string();
        let found = pick(&text, ["f", "c", "d", "e"]);
        assert_eq!(found, [Some("1.5"), Some(r#"{"d":[]}"#), None, None]);
        assert_eq!([pick("{}", ["a"]), pick("[1]", ["a"]), pick(r#"{"a":["#, ["a"])], [[None]; 3]);
    }

    #[test]
    fn serde_json_raw_value_feature_is_disabled() {
        let object = json!({"$serde_json::private::RawValue": "[1]"});
        assert_eq!(serde_json::from_str::<Value>(&object.to_string()).ok(), Some(object));
    }
}
