//! Translation of Go (RE2) regular expressions, as used in CRD schemas and CEL, to Rust syntax.
//!
//! The syntaxes are nearly identical. In Go, `\d`, `\w`, `\s` and `\b` are ASCII-only, a brace that is not a repetition is a literal, and
//! `[`, `&&` and `--` are literals inside a class.

/// Go's maximum repetition count.
const REPETITIONS_MAX: u32 = 1000;

/// Translates a pattern for the `regex` crate.
///
/// # Errors
/// If Go would reject the pattern, with Go's message. Errors that both detect may be left to `regex`.
pub fn translate(mut rest: &str) -> Result<String, &'static str> {
    let mut out = String::new();
    while let Some(letter) = next(&mut rest) {
        match letter {
            '\\' if skip(&mut rest, "Q") => {
                let (quoted, behind) = rest.split_once("\\E").unwrap_or((rest, ""));
                out.extend(quoted.chars().map(literal));
                rest = behind;
            }
            '\\' => out.push_str(&written(escape(&mut rest)?)),
            '[' => class(&mut rest, &mut out)?,
            '{' if !is_repetition(rest)? => out.push_str("\\{"),
            letter => out.push(letter),
        }
    }
    Ok(out)
}

enum Item {
    Letter(char),
    /// Any other syntax, already translated.
    Other(String),
}

/// Whether the text after a brace is a repetition: `2}`, `2,}` or `2,5}`.
fn is_repetition(rest: &str) -> Result<bool, &'static str> {
    let (inner, behind) =
        rest.split_at(rest.find(|it| !matches!(it, '0'..='9' | ',')).unwrap_or(0));
    let (least, most) = inner.split_once(',').unwrap_or((inner, ""));
    if !behind.starts_with('}') || least.is_empty() || most.contains(',') {
        return Ok(false);
    }
    let fits = |it: &str| it.is_empty() || it.parse().is_ok_and(|it: u32| it <= REPETITIONS_MAX);
    if fits(least) && fits(most) { Ok(true) } else { Err("invalid repeat count") }
}

/// Translates a character class, starting after its opening bracket.
fn class(rest: &mut &str, out: &mut String) -> Result<(), &'static str> {
    out.push_str(if skip(rest, "^") { "[^" } else { "[" });
    loop {
        let item = member(rest)?;
        let is_range =
            matches!(item, Item::Letter(_)) && !rest.starts_with("-]") && skip(rest, "-");
        out.push_str(&written(item));
        if is_range {
            let Item::Letter(last) = member(rest)? else { return Err("invalid range in a class") };
            out.push('-');
            out.push_str(&literal(last));
        }
        if skip(rest, "]") {
            out.push(']');
            return Ok(());
        }
    }
}

fn member(rest: &mut &str) -> Result<Item, &'static str> {
    if let Some(named) = rest.strip_prefix("[:") {
        let behind = named.trim_start_matches(|it: char| it == '^' || it.is_ascii_lowercase());
        if let Some(behind) = behind.strip_prefix(":]") {
            let class = rest[..rest.len() - behind.len()].to_owned();
            *rest = behind;
            return Ok(Item::Other(class));
        }
    }
    match next(rest).ok_or("missing closing ]")? {
        '\\' => escape(rest),
        letter => Ok(Item::Letter(letter)),
    }
}

/// Parses an escape sequence, starting after its backslash.
fn escape(rest: &mut &str) -> Result<Item, &'static str> {
    const INVALID: &str = "invalid escape sequence";
    let code = |digits: &str, radix| {
        let letter = u32::from_str_radix(digits, radix).ok().and_then(char::from_u32);
        letter.map(Item::Letter).ok_or(INVALID)
    };
    let octal = rest.bytes().take(3).take_while(|it| (b'0'..=b'7').contains(it)).count();
    if octal > 1 || rest.starts_with('0') {
        let (digits, behind) = rest.split_at(octal);
        *rest = behind;
        return code(digits, 8);
    }
    let letter = next(rest).ok_or("trailing backslash at end of expression")?;
    let not = if letter.is_ascii_uppercase() { "^" } else { "" };
    Ok(match letter {
        'd' | 'D' => Item::Other(format!("[{not}0-9]")),
        'w' | 'W' => Item::Other(format!("[{not}0-9A-Za-z_]")),
        's' | 'S' => Item::Other(format!("[{not}\\t\\n\\f\\r ]")),
        'A' | 'z' | 'b' | 'B' => Item::Other(format!("(?-u:\\{letter})")),
        'p' | 'P' => {
            let name = argument(rest, 1).ok_or(INVALID)?;
            let sign = if name.starts_with('^') == (letter == 'P') { 'p' } else { 'P' };
            Item::Other(format!("\\{sign}{{{}}}", name.trim_start_matches('^')))
        }
        'x' => code(argument(rest, 2).ok_or(INVALID)?, 16)?,
        'a' => Item::Letter('\x07'),
        'f' => Item::Letter('\x0c'),
        'n' => Item::Letter('\n'),
        'r' => Item::Letter('\r'),
        't' => Item::Letter('\t'),
        'v' => Item::Letter('\x0b'),
        sign if sign.is_ascii() && !sign.is_ascii_alphanumeric() => Item::Letter(sign),
        _ => return Err(INVALID),
    })
}

/// Takes an argument in braces, or else the next `bytes` bytes.
fn argument<'a>(rest: &mut &'a str, bytes: usize) -> Option<&'a str> {
    let (argument, behind) =
        if skip(rest, "{") { rest.split_once('}')? } else { rest.split_at_checked(bytes)? };
    *rest = behind;
    Some(argument)
}

fn written(item: Item) -> String {
    match item {
        Item::Letter(letter) => literal(letter),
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
