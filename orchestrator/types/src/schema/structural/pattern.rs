//! The regular expressions of `pattern`, which are written for Go (RE2).
//!
//! Ours read almost the same. Where they would not, the text is put into other words first: `\d`, `\w`, `\s` and `\b` know ASCII only,
//! a brace that counts nothing is a brace, and in a class `[`, `&&` and `--` are what they look like.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use regex_automata::meta::Regex;

/// Of one expression: enough for `\pL{1,253}`, which people write and is large.
const BYTES_MAX: usize = 8 << 20;
/// Go counts no further.
const REPETITIONS_MAX: u32 = 1000;

/// One expression, compiled when a text has to match it.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub(super) text: Box<str>,
    compiled: OnceLock<Result<Regex, String>>,
}

/// The expressions of a schema, each once: most come many times.
#[derive(Debug, Default)]
pub(crate) struct Patterns(BTreeMap<String, Arc<Pattern>>);

impl Patterns {
    pub(crate) fn get(&mut self, text: &str) -> Arc<Pattern> {
        let new = || Arc::new(Pattern { text: text.into(), compiled: OnceLock::new() });
        Arc::clone(self.0.entry(text.to_owned()).or_insert_with(new))
    }
}

impl Pattern {
    pub(crate) fn is_compiled(&self) -> bool {
        self.compiled.get().is_some()
    }

    /// The expression, or why it is none.
    pub(crate) fn compiled(&self) -> Result<&Regex, &str> {
        self.compiled.get_or_init(|| compile(&self.text)).as_ref().map_err(String::as_str)
    }
}

/// Texts are short, and expressions are many: only the engine that needs least memory is built.
fn compile(text: &str) -> Result<Regex, String> {
    let config = Regex::config().nfa_size_limit(Some(BYTES_MAX)).auto_prefilter(false);
    let config = config.dfa(false).hybrid(false).onepass(false).backtrack(false);
    Regex::builder().configure(config).build(&translate(text)?).map_err(|error| {
        // The last line says what is wrong; those before show the translation.
        let why = error.syntax_error().map(ToString::to_string);
        let why =
            why.as_deref().and_then(|why| why.lines().last()).unwrap_or("expression too large");
        why.trim_start_matches("error: ").to_owned()
    })
}

enum Item {
    Letter(char),
    /// In our words.
    Other(String),
}

fn translate(mut rest: &str) -> Result<String, &'static str> {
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
            '{' if !counts(rest)? => out.push_str("\\{"),
            letter => out.push(letter),
        }
    }
    Ok(out)
}

/// Whether what follows a brace is `2}`, `2,}` or `2,5}`.
fn counts(rest: &str) -> Result<bool, &'static str> {
    let (inner, behind) =
        rest.split_at(rest.find(|it| !matches!(it, '0'..='9' | ',')).unwrap_or(0));
    let (least, most) = inner.split_once(',').unwrap_or((inner, ""));
    if !behind.starts_with('}') || least.is_empty() || most.contains(',') {
        return Ok(false);
    }
    let fits = |it: &str| it.is_empty() || it.parse().is_ok_and(|it: u32| it <= REPETITIONS_MAX);
    if fits(least) && fits(most) { Ok(true) } else { Err("invalid repeat count") }
}

/// What follows a bracket.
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

/// What follows a backslash.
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

/// What stands in braces, or else so many bytes.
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::compile;

    #[test]
    fn expressions_mean_what_they_mean_in_go() {
        for (pattern, matches, does_not) in [
            (r"b", "abc", "ac"),
            (r"^\d+$", "42", "٤٢"),
            (r"^[\w-.]+$", "a-b.c_", "ä"),
            (r"^[^\s]+\b", "a\u{a0}b", " "),
            (r"^{\w{1,2}}{,}$", "{ab}{,}", "{abc}{,}"),
            (r"^[][a&&b~~]+$", "][&~a", "c"),
            (r"^[+--]$", ",", "."),
            (r"^[a-]\<\/$", "-</", "b</"),
            (r"^[[:upper:]\x61]\101\x{e4}$", "aAä", "bAä"),
            (r"^\Q.*\E.$", ".*a", "aaa"),
            (r"(?i)^straße\pL\p{^Greek}$", "STRAßEäa", "straßeäα"),
            (r"^\pL{1,253}$", "ä", "1"),
            (r"^a$", "a", "a\n"),
        ] {
            let regex = compile(pattern).unwrap_or_else(|why| panic!("{pattern}: {why}"));
            assert!(regex.is_match(matches) && !regex.is_match(does_not), "{pattern}");
        }
    }

    #[test]
    fn what_go_refuses_and_what_is_huge_is_refused() {
        for pattern in ["(", "[a", r"(a)\1", "(?=a)", "a{1001}", "[z-a]", "a\\", r"\y"] {
            assert!(compile(pattern).is_err(), "{pattern}");
        }
        assert_eq!(compile("((a{999}){999}){999}").err().as_deref(), Some("expression too large"));
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in r"[\\\[\]{}()^:,xpQE017aä-]{0,16}") {
            let _ = compile(&text);
        }
    }
}
