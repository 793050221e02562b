//! Translation of Go (RE2) regular expressions, as used in CRD schemas and CEL, to Rust syntax.
//!
//! The syntaxes are nearly identical. In Go, `\d`, `\w`, `\s` and `\b` are ASCII-only, a brace that is not a repetition
//! is a literal, and `[`, `&&` and `--` are literals inside a class.

/// Go's maximum repetition count.
const REPETITIONS_MAX: u32 = 1000;

/// A pattern that Go rejects, with Go's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    #[error("invalid repeat count")]
    RepeatCount,
    #[error("invalid range in a class")]
    ClassRange,
    #[error("missing closing ]")]
    UnclosedClass,
    #[error("invalid escape sequence")]
    Escape,
    #[error("trailing backslash at end of expression")]
    TrailingBackslash,
}

/// Translates a pattern for the `regex` crate.
///
/// # Errors
/// If Go would reject the pattern. Errors that both detect may be left to `regex`.
pub fn translate(mut rest: &str) -> Result<String, SyntaxError> {
    let mut out = String::new();
    while let Some(character) = next(&mut rest) {
        match character {
            '\\' if skip(&mut rest, "Q") => {
                let (quoted, tail) = rest.split_once("\\E").unwrap_or((rest, ""));
                out.extend(quoted.chars().map(literal));
                rest = tail;
            }
            '\\' => out.push_str(&render(parse_escape(&mut rest)?)),
            '[' => translate_class(&mut rest, &mut out)?,
            '{' if !is_repetition(rest)? => out.push_str("\\{"),
            character => out.push(character),
        }
    }
    Ok(out)
}

enum Item {
    Literal(char),
    /// Any other syntax, already translated.
    Other(String),
}

/// Whether the text after a brace is a repetition: `2}`, `2,}` or `2,5}`.
fn is_repetition(rest: &str) -> Result<bool, SyntaxError> {
    let (counts, tail) =
        rest.split_at(rest.find(|character| !matches!(character, '0'..='9' | ',')).unwrap_or(0));
    let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
    if !tail.starts_with('}') || min.is_empty() || max.contains(',') {
        return Ok(false);
    }
    let fits = |count: &str| {
        count.is_empty() || count.parse().is_ok_and(|count: u32| count <= REPETITIONS_MAX)
    };
    if fits(min) && fits(max) { Ok(true) } else { Err(SyntaxError::RepeatCount) }
}

/// Translates a character class, starting after its opening bracket.
fn translate_class(rest: &mut &str, out: &mut String) -> Result<(), SyntaxError> {
    out.push_str(if skip(rest, "^") { "[^" } else { "[" });
    loop {
        let item = parse_class_item(rest)?;
        let is_range =
            matches!(item, Item::Literal(_)) && !rest.starts_with("-]") && skip(rest, "-");
        out.push_str(&render(item));
        if is_range {
            let Item::Literal(last) = parse_class_item(rest)? else {
                return Err(SyntaxError::ClassRange);
            };
            out.push('-');
            out.push_str(&literal(last));
        }
        if skip(rest, "]") {
            out.push(']');
            return Ok(());
        }
    }
}

/// Consumes one item of a character class: a named class such as `[:alpha:]`, an escape or a literal.
fn parse_class_item(rest: &mut &str) -> Result<Item, SyntaxError> {
    if let Some(named) = rest.strip_prefix("[:") {
        let tail = named.trim_start_matches(|character: char| {
            character == '^' || character.is_ascii_lowercase()
        });
        if let Some(tail) = tail.strip_prefix(":]") {
            let class = rest[..rest.len() - tail.len()].to_owned();
            *rest = tail;
            return Ok(Item::Other(class));
        }
    }
    match next(rest).ok_or(SyntaxError::UnclosedClass)? {
        '\\' => parse_escape(rest),
        letter => Ok(Item::Literal(letter)),
    }
}

/// Parses an escape sequence, starting after its backslash.
fn parse_escape(rest: &mut &str) -> Result<Item, SyntaxError> {
    let from_code_point = |digits: &str, radix| {
        let letter = u32::from_str_radix(digits, radix).ok().and_then(char::from_u32);
        letter.map(Item::Literal).ok_or(SyntaxError::Escape)
    };
    let octal_digits = rest.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte)).count();
    if octal_digits > 1 || rest.starts_with('0') {
        let (digits, tail) = rest.split_at(octal_digits);
        *rest = tail;
        return from_code_point(digits, 8);
    }
    let letter = next(rest).ok_or(SyntaxError::TrailingBackslash)?;
    let negation = if letter.is_ascii_uppercase() { "^" } else { "" };
    Ok(match letter {
        'd' | 'D' => Item::Other(format!("[{negation}0-9]")),
        'w' | 'W' => Item::Other(format!("[{negation}0-9A-Za-z_]")),
        's' | 'S' => Item::Other(format!("[{negation}\\t\\n\\f\\r ]")),
        'A' | 'z' | 'b' | 'B' => Item::Other(format!("(?-u:\\{letter})")),
        'p' | 'P' => {
            let name = take_argument(rest, 1).ok_or(SyntaxError::Escape)?;
            let sign = if name.starts_with('^') == (letter == 'P') { 'p' } else { 'P' };
            Item::Other(format!("\\{sign}{{{}}}", name.trim_start_matches('^')))
        }
        'x' => from_code_point(take_argument(rest, 2).ok_or(SyntaxError::Escape)?, 16)?,
        'a' => Item::Literal('\x07'),
        'f' => Item::Literal('\x0c'),
        'n' => Item::Literal('\n'),
        'r' => Item::Literal('\r'),
        't' => Item::Literal('\t'),
        'v' => Item::Literal('\x0b'),
        sign if sign.is_ascii() && !sign.is_ascii_alphanumeric() => Item::Literal(sign),
        _ => return Err(SyntaxError::Escape),
    })
}

/// Takes an argument in braces, or else the next `bytes` bytes.
fn take_argument<'a>(rest: &mut &'a str, bytes: usize) -> Option<&'a str> {
    let (argument, tail) =
        if skip(rest, "{") { rest.split_once('}')? } else { rest.split_at_checked(bytes)? };
    *rest = tail;
    Some(argument)
}

fn render(item: Item) -> String {
    match item {
        Item::Literal(letter) => literal(letter),
        Item::Other(text) => text,
    }
}

fn literal(letter: char) -> String {
    format!("\\x{{{:x}}}", u32::from(letter))
}

fn next(rest: &mut &str) -> Option<char> {
    let letter = rest.chars().next()?;
    *rest = &rest[letter.len_utf8()..];
    Some(letter)
}

fn skip(rest: &mut &str, text: &str) -> bool {
    rest.strip_prefix(text).map(|behind| *rest = behind).is_some()
}
