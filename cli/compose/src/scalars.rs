//! Parsers for the scalar notations of Compose files: booleans, durations, sizes, file modes and command lines.

use std::time::Duration;

pub(crate) fn parse_flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

/// Splits text after its leading decimal number.
fn split_number(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|character: char| !character.is_ascii_digit() && character != '.');
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    Some((number.parse().ok()?, rest))
}

/// Parses a duration such as `1m30s`.
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 9] = [
        ("ns", 1.0),
        ("us", 1e3),
        ("µs", 1e3),
        ("ms", 1e6),
        ("s", 1e9),
        ("m", 60e9),
        ("h", 3600e9),
        ("d", 86400e9),
        ("w", 604_800e9),
    ];
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut nanoseconds = 0.0;
    let mut rest = text;
    loop {
        let (number, after) = split_number(rest)?;
        let (unit, factor) = UNITS.iter().find(|(unit, _)| after.starts_with(unit))?;
        nanoseconds += number * factor;
        rest = &after[unit.len()..];
        if rest.is_empty() {
            return Some(Duration::from_nanos(nanoseconds.round() as u64));
        }
    }
}

/// Formats a duration as Go does.
pub(crate) fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let rest = Duration::new(seconds % 60, duration.subsec_nanos()).as_secs_f64();
    match seconds {
        0 if !duration.is_zero() => format!("{duration:?}"),
        0..60 => format!("{rest}s"),
        60..3600 => format!("{}m{rest}s", seconds / 60),
        _ => format!("{}h{}m{rest}s", seconds / 3600, seconds / 60 % 60),
    }
}

/// Parses a size such as `512m`, `1.5GB` or `10Gi`. All units are powers of 1024.
#[must_use]
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text)?;
    let unit = unit.trim_start().to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let unit = unit.strip_suffix('i').unwrap_or(unit);
    let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == unit)?;
    Some((number * 1024_f64.powi(power as i32)) as u64)
}

/// Splits a command line into words, with the quoting of a shell but without expansion or comments. Returns the words,
/// and whether an unquoted shell operator ended the line early, as it does in Docker Compose. Returns `None` if the
/// line ends inside quotes or after a backslash.
pub(crate) fn split_words(line: &str) -> Option<(Vec<String>, bool)> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    // The character that ends the current quotation or command substitution.
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None | Some('"'), '\\') => word.get_or_insert_default().push(characters.next()?),
            // A command substitution is not run, but stays one word.
            (Some(')'), ')') | (Some('`'), '`') => {
                quote = None;
                word.get_or_insert_default().push(character);
            }
            (None, '`' | '(')
                if character == '`' || word.as_ref().is_some_and(|word| word.ends_with('$')) =>
            {
                quote = Some(if character == '(' { ')' } else { '`' });
                word.get_or_insert_default().push(character);
            }
            (Some(open), _) if character == open => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, ' ' | '\t' | '\r' | '\n') => words.extend(word.take()),
            (None, ';' | '&' | '|' | '<' | '>') => {
                // The `2` of `2>file` is a file descriptor, and belongs to the redirection.
                let is_descriptor = |word: &String| {
                    character == '>' && word.starts_with(|first: char| first.is_ascii_digit())
                };
                words.extend(word.filter(|word| !is_descriptor(word)));
                return Some((words, true));
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    quote.is_none().then_some((words, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_normalized_as_in_go() {
        for (text, expected) in [
            ("90s", "1m30s"),
            ("1.5h", "1h30m0s"),
            ("500ms", "500ms"),
            ("0", "0s"),
            ("2500ms", "2.5s"),
        ] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), expected);
        }
        for text in ["", "5", "s", "-1s", "1x"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_are_powers_of_1024() {
        assert_eq!(
            ["7", "1k", "1.5MB", "2Gi", "x", "1q"].map(parse_bytes),
            [Some(7), Some(1024), Some(3 << 19), Some(2 << 30), None, None]
        );
    }

    #[test]
    fn command_line_is_split_at_unquoted_spaces() {
        let (words, is_cut) = split_words(r#"sh -c 'a; b' "c \"d\"" '' e\ f #g"#).unwrap();
        assert_eq!(words, ["sh", "-c", "a; b", "c \"d\"", "", "e f", "#g"]);
        assert!(!is_cut);
        assert_eq!(split_words("a && b"), Some((vec!["a".to_owned()], true)));
        assert_eq!(split_words("a=$(b | c) `d e`").unwrap().0, ["a=$(b | c)", "`d e`"]);
        assert_eq!(split_words("a 'b"), None);
    }
}
