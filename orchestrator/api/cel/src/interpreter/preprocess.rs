//! Rewrites CEL source text before parsing, to work around bugs in the CEL library's parser.
//!
//! The parser mishandles raw strings, triple-quoted strings, and an escaped `"` in a single-quoted string or vice versa. It also parses
//! `!!x` as `!x` and `--x` as `-x`.

/// Returns an equivalent expression that the library parses correctly.
pub(super) fn plain(mut rest: &str) -> String {
    let mut plain = String::with_capacity(rest.len());
    while let Some(first) = rest.chars().next() {
        let follows_operand = || {
            let before = plain.trim_end();
            before.ends_with(|it: char| it.is_alphanumeric() || "_)]}'\"".contains(it))
        };
        let is_sign = first == '!' || first == '-' && !follows_operand();
        let again = is_sign.then(|| rest[1..].trim_start().strip_prefix(first)).flatten();
        rest = if let Some(behind) = again {
            behind
        } else if rest.starts_with("//") {
            &rest[rest.find('\n').unwrap_or(rest.len())..]
        } else if first == '\'' || first == '"' {
            literal(rest, &mut plain)
        } else {
            plain.push(first);
            &rest[first.len_utf8()..]
        };
    }
    plain
}

/// Rewrites the string literal at the start of `text` as a double-quoted literal without inner quotes, and returns the remaining input. An
/// unterminated literal stays unterminated.
fn literal<'a>(text: &'a str, plain: &mut String) -> &'a str {
    let is_triple = text.starts_with("'''") || text.starts_with("\"\"\"");
    let (quote, mut rest) = text.split_at(if is_triple { 3 } else { 1 });
    let is_raw = plain.ends_with(['r', 'R']);
    if is_raw {
        plain.pop();
    }
    plain.push('"');
    while let Some(mut character) = rest.chars().next() {
        if let Some(behind) = rest.strip_prefix(quote) {
            plain.push('"');
            return behind;
        }
        rest = &rest[character.len_utf8()..];
        if let Some(escaped) = rest.chars().next().filter(|_| character == '\\' && !is_raw) {
            rest = &rest[escaped.len_utf8()..];
            if !matches!(escaped, '\'' | '"' | '\\') {
                plain.extend([character, escaped]);
                continue;
            }
            character = escaped;
        }
        match character {
            '"' => plain.push_str("\\x22"),
            '\\' => plain.push_str("\\x5c"),
            '\n' if is_triple => plain.push_str("\\x0a"),
            '\r' if is_triple => plain.push_str("\\x0d"),
            other => plain.push(other),
        }
    }
    rest
}
