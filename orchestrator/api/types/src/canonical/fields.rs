//! The fields of an object as texts, for who wants a few of them and would not read the others.
//!
//! `serde_json` has this, and with it a name of a field that makes it read any text as JSON, without its limit on depth. So no crate of
//! ours may turn its feature `raw_value` on.

/// Name and value of each field, as they are written. The text is compact JSON; it has no fields if it is no object.
pub fn fields(object: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = object.strip_prefix('{').unwrap_or_default();
    std::iter::from_fn(move || {
        let (name, behind) = rest.split_at_checked(length(rest)?)?;
        let behind = behind.strip_prefix(':')?;
        let (value, behind) = behind.split_at_checked(length(behind)?)?;
        rest = behind.strip_prefix(',').unwrap_or_default();
        Some((name.strip_prefix('"')?.strip_suffix('"')?, value))
    })
}

/// The values of some fields, in one go; none for those that are absent or null.
#[must_use]
pub fn pick<'a, const N: usize>(object: &'a str, names: [&str; N]) -> [Option<&'a str>; N] {
    let mut values = [None; N];
    for (name, value) in fields(object).filter(|(_, value)| *value != "null") {
        if let Some(at) = names.iter().position(|wanted| *wanted == name) {
            values[at] = Some(value);
        }
    }
    values
}

/// Of the name or the value with which a text begins.
fn length(text: &str) -> Option<usize> {
    let (mut bytes, mut depth) = (text.bytes().enumerate(), 0_usize);
    loop {
        match bytes.next()? {
            (at, b',' | b':' | b'}') if depth == 0 => return Some(at),
            (_, b'{' | b'[') => depth += 1,
            (_, b'}' | b']') => depth = depth.checked_sub(1)?,
            (_, b'"') => loop {
                match bytes.next()?.1 {
                    b'"' => break,
                    b'\\' => _ = bytes.next(),
                    _ => {}
                }
            },
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::pick;

    #[test]
    fn fields_are_found_whatever_is_in_those_before_them() {
        let object = json!({"a": "\",\"c\":{é\\", "b": [{"c": 1}, "]"], "c": {"d": []}, "e": null, "f": 1.5});
        let text = object.to_string();
        let found = pick(&text, ["f", "c", "d", "e"]);
        assert_eq!(found, [Some("1.5"), Some(r#"{"d":[]}"#), None, None]);
        assert_eq!([pick("{}", ["a"]), pick("[1]", ["a"]), pick(r#"{"a":["#, ["a"])], [[None]; 3]);
    }

    #[test]
    fn no_name_of_a_field_means_anything_to_the_parser() {
        let object = json!({"$serde_json::private::RawValue": "[1]"});
        assert_eq!(serde_json::from_str::<Value>(&object.to_string()).ok(), Some(object));
    }
}
