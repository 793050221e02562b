//! Matches normalized paths by their decoded bytes, as nginx does. An encoded slash stays `%2F`, because it separates
//! no segments.

use std::borrow::Cow;

use super::escaped;

/// The start of the private use area, whose characters have no case.
const PRIVATE_USE: u32 = 0xE000;

/// Returns each decoded byte with its position in `path`.
fn decode(path: &str) -> impl Iterator<Item = (usize, u8)> {
    let mut bytes = path.bytes().enumerate();
    std::iter::from_fn(move || {
        let (position, byte) = bytes.next()?;
        let digits = path.as_bytes()[position..].strip_prefix(b"%");
        let Some(decoded) = digits.and_then(escaped).filter(|decoded| *decoded != b'/') else {
            return Some((position, byte));
        };
        bytes.nth(1);
        Some((position, decoded))
    })
}

/// Returns the decoded length, by which rules are ordered.
#[must_use]
pub fn count_bytes(path: &str) -> usize {
    decode(path).count()
}

/// Returns how many bytes of `path` spell `prefix`.
pub fn match_start(path: &str, prefix: &str, is_equal: impl Fn(&u8, &u8) -> bool) -> Option<usize> {
    let mut bytes = decode(path);
    for (_, expected) in decode(prefix) {
        bytes.next().filter(|(_, byte)| is_equal(byte, &expected))?;
    }
    Some(bytes.next().map_or(path.len(), |(position, _)| position))
}

fn to_character(byte: u8) -> char {
    if byte.is_ascii() {
        return byte.into();
    }
    char::from_u32(PRIVATE_USE | u32::from(byte)).unwrap_or(byte.into())
}

/// Returns the text that expressions see. It has one character for each byte, so that `.` also matches invalid UTF-8.
pub fn to_text(path: &str) -> Cow<'_, str> {
    if path.is_ascii() && !path.contains('%') {
        return path.into();
    }
    decode(path).map(|(_, byte)| to_character(byte)).collect()
}

/// Returns the position in `path` that follows this start of its text.
pub fn find_position(path: &str, text: &str) -> usize {
    decode(path).nth(text.chars().count()).map_or(path.len(), |(position, _)| position)
}

/// Rewrites the non-ASCII characters and the escaped bytes of an expression, so that it matches the text of a decoded
/// path.
#[must_use]
pub fn adapt_pattern(pattern: &str) -> String {
    let mut rest = pattern.as_bytes();
    let mut adapted = String::new();
    while let [first, others @ ..] = rest {
        // A byte written as `%XX`, `\%XX` or `\xXX`, with the rest of the pattern. An escaped slash stays as it is.
        let escape = [&b"%"[..], br"\%", br"\x"].into_iter().find_map(|start| {
            let digits = rest.strip_prefix(start)?;
            Some((escaped(digits).filter(|byte| *byte != b'/')?, &digits[2..]))
        });
        rest = match (escape, rest) {
            (Some((byte, after)), _) => {
                adapted += &format!(r"\x{{{:X}}}", u32::from(to_character(byte)));
                after
            }
            (None, [b'\\', b'\\', after @ ..]) => {
                adapted += r"\\";
                after
            }
            (None, _) => {
                adapted.push(to_character(*first));
                others
            }
        };
    }
    adapted
}
