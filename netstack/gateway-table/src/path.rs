//! URL path normalization (RFC 3986, 6.2.2): letters and digits are unescaped, dot segments are removed, and only the
//! last segment may be empty. Rules match the normalized path, [`decoded`].

pub mod decoded;

use std::borrow::Cow;

/// Normalizes a path. Returns `None` if it is invalid or ambiguous: `..` next to an escaped slash, a backslash or a
/// semicolon.
#[must_use]
pub fn normal(path: &str) -> Option<Cow<'_, str>> {
    let rest = path.strip_prefix('/')?;
    let is_odd = |pair: &[u8]| matches!(pair, [b'/', b'/' | b'.'] | [_, b'%' | b'\\']);
    if !path.as_bytes().windows(2).any(is_odd) {
        return Some(path.into());
    }
    let rest = unescape_letters(rest)?;
    let mut segments = Vec::new();
    let mut is_directory = false;
    for segment in rest.split('/') {
        is_directory = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ if has_hidden_dot_dot(segment) => return None,
            _ => segments.push(segment),
        }
    }
    if is_directory {
        segments.push("");
    }
    Some(format!("/{}", segments.join("/")).into())
}

/// Normalizes a path but keeps `//`. Returns `None` if it has dot segments, whose meaning depends on the empty ones.
pub fn keep_empty_segments(path: &str) -> Option<String> {
    unescape_letters(path).filter(|path| {
        !path.split('/').any(|segment| segment == "." || has_hidden_dot_dot(segment))
    })
}

/// Percent-encodes all but unreserved characters.
pub fn escape(text: &str) -> String {
    let escape_byte = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(escape_byte).collect()
}

fn unescape_letters(text: &str) -> Option<String> {
    let mut pieces = text.split('%');
    let mut plain = pieces.next()?.to_owned();
    for piece in pieces {
        match escaped(piece.as_bytes()).filter(|byte| *byte != 0)? {
            byte if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
                plain.push(byte.into());
            }
            byte => plain.push_str(&format!("%{byte:02X}")),
        }
        plain.push_str(&piece[2..]);
    }
    Some(plain)
}

/// Decodes two leading hexadecimal digits.
fn escaped(digits: &[u8]) -> Option<u8> {
    let digit = |at: usize| char::from(*digits.get(at)?).to_digit(16);
    u8::try_from(digit(0)?.saturating_mul(16).saturating_add(digit(1)?)).ok()
}

/// Whether some backend would find `..` in this segment: after decoding slashes, or by dropping path parameters.
fn has_hidden_dot_dot(segment: &str) -> bool {
    let parted = segment.replace("%2F", "/").replace("%5C", "/").replace("%3B", ";");
    parted.split(['/', '\\']).any(|part| part.split(';').next() == Some(".."))
}

/// Decodes a query parameter's name or value.
pub fn unescape(text: &str) -> Vec<u8> {
    let mut rest = text.as_bytes();
    let mut plain = Vec::new();
    while let [byte, after @ ..] = rest {
        rest = after;
        match (*byte, escaped(after)) {
            (b'%', Some(decoded)) => {
                plain.push(decoded);
                rest = &after[2..];
            }
            (b'+', _) => plain.push(b' '),
            (byte, _) => plain.push(byte),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_normalized_or_rejected() {
        for (given, expected) in [
            ("/", Some("/")),
            ("/a/b.c/", Some("/a/b.c/")),
            ("/.well-known/x", Some("/.well-known/x")),
            ("//a/./b/../c", Some("/a/c")),
            ("/public/%2e%2E/%61dmin", Some("/admin")),
            ("/../..", Some("/")),
            ("/a/b/..", Some("/a/")),
            ("/group%2fproject/a%20b", Some("/group%2Fproject/a%20b")),
            ("/public/..%2fadmin", None),
            ("/public/..;/admin", None),
            ("/public/a\\..\\..\\admin", None),
            ("/a%00", None),
            ("/a%2", None),
            ("/%%32%65", None),
            ("*", None),
        ] {
            assert_eq!(normal(given).as_deref(), expected, "{given}");
        }
    }

    proptest! {
        #[test]
        fn normalization_is_idempotent_and_removes_dot_segments(path in r"/([/.a;\\%é]|%2[eEf5]){0,12}") {
            if let Some(once) = normal(&path) {
                prop_assert_eq!(normal(&once), Some(once.clone()));
                let plain = unescape(&once);
                prop_assert!(!plain.split(|byte| b"/\\".contains(byte)).any(|part| part == b".."));
            }
        }
    }
}
