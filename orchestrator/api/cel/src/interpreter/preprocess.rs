//! Rewrites CEL source text before parsing, to work around bugs in the CEL library's parser.
//!
//! The parser mishandles raw strings, triple-quoted strings, and an escaped `"` in a single-quoted string or vice
//! versa. It also parses `!!x` as `!x` and `--x` as `-x`.

/// Rewrites an expression into an equivalent one that the CEL library parses correctly: drops double negations (`!!`,
/// `--`) and comments, and normalizes string literals.
pub(super) fn rewrite(mut rest: &str) -> String {
    let mut output = String::with_capacity(rest.len());
    while let Some(first) = rest.chars().next() {
        let follows_operand = || {
            let before = output.trim_end();
            before.ends_with(|character: char| {
                character.is_alphanumeric() || "_)]}'\"".contains(character)
            })
        };
        let is_sign = first == '!' || first == '-' && !follows_operand();
        let after_double_sign =
            is_sign.then(|| rest[1..].trim_start().strip_prefix(first)).flatten();
        rest = if let Some(remainder) = after_double_sign {
            remainder
        } else if rest.starts_with("//") {
            &rest[rest.find('\n').unwrap_or(rest.len())..]
        } else if first == '\'' || first == '"' {
            rewrite_literal(rest, &mut output)
        } else {
            output.push(first);
            &rest[first.len_utf8()..]
        };
    }
    output
}

/// Rewrites the string literal at the start of `text` as a double-quoted literal without inner quotes, and returns the
/// remaining input. An unterminated literal stays unterminated.
fn rewrite_literal<'a>(text: &'a str, output: &mut String) -> &'a str {
    let is_triple = text.starts_with("'''") || text.starts_with("\"\"\"");
    let (quote, mut rest) = text.split_at(if is_triple { 3 } else { 1 });
    let is_raw = output.ends_with(['r', 'R']);
    if is_raw {
        output.pop();
    }
    output.push('"');
    while let Some(mut character) = rest.chars().next() {
        if let Some(remainder) = rest.strip_prefix(quote) {
            output.push('"');
            return remainder;
        }
        rest = &rest[character.len_utf8()..];
        if character == '\\'
            && !is_raw
            && let Some(escaped) = rest.chars().next()
        {
            rest = &rest[escaped.len_utf8()..];
            if !matches!(escaped, '\'' | '"' | '\\') {
                output.extend([character, escaped]);
                continue;
            }
            character = escaped;
        }
        match character {
            '"' => output.push_str("\\x22"),
            '\\' => output.push_str("\\x5c"),
            '\n' if is_triple => output.push_str("\\x0a"),
            '\r' if is_triple => output.push_str("\\x0d"),
            other => output.push(other),
        }
    }
    rest
}
