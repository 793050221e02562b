//! Compilation of the Go-syntax regular expressions in a CRD schema's `pattern` ([`crate::re2`]).

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use regex_automata::meta::{BuildError, Regex};

use crate::re2::{SyntaxError, translate};

/// Size limit per compiled pattern. It allows `\pL{1,253}`, which is large but occurs in practice.
const BYTES_MAX: usize = 8 << 20;

/// A pattern that is compiled on first use.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub(super) text: Box<str>,
    compiled: OnceLock<Result<Regex, PatternError>>,
}

/// Why a pattern cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PatternError {
    #[error(transparent)]
    Translation(#[from] SyntaxError),
    #[error("{}", summarize(.0))]
    Build(#[source] Box<BuildError>),
}

/// The deduplicated patterns of a schema. Most occur many times.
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

    /// The compiled pattern or its compile error.
    pub(crate) fn compiled(&self) -> Result<&Regex, &PatternError> {
        self.compiled.get_or_init(|| compile(&self.text)).as_ref()
    }
}

/// Compiles a pattern. Inputs are short and patterns are numerous, so only the regex engine that uses the least memory
/// is built.
fn compile(text: &str) -> Result<Regex, PatternError> {
    let config = Regex::config().nfa_size_limit(Some(BYTES_MAX)).auto_prefilter(false);
    let config = config.dfa(false).hybrid(false).onepass(false).backtrack(false);
    Regex::builder()
        .configure(config)
        .build(&translate(text)?)
        .map_err(|error| PatternError::Build(Box::new(error)))
}

/// Returns the last line of a build error. Earlier lines show the translated pattern, which the user has not written.
fn summarize(error: &BuildError) -> String {
    let message = error.syntax_error().map(ToString::to_string);
    let last_line = message.as_deref().and_then(|message| message.lines().last());
    last_line.unwrap_or("expression too large").trim_start_matches("error: ").to_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::compile;

    #[test]
    fn patterns_match_as_in_go() {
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
    fn invalid_and_oversized_patterns_are_rejected() {
        for pattern in ["(", "[a", r"(a)\1", "(?=a)", "a{1001}", "[z-a]", "a\\", r"\y"] {
            assert!(compile(pattern).is_err(), "{pattern}");
        }
        let error = compile("((a{999}){999}){999}").unwrap_err();
        assert_eq!(error.to_string(), "expression too large");
    }

    proptest! {
        #[test]
        fn pattern_compilation_never_panics(text in r"[\\\[\]{}()^:,xpQE017aä-]{0,16}") {
            let _ = compile(&text);
        }
    }
}
