//! Finds the `podium` and kubectl commands in the product's messages, from the string literals of its source code.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::{files, project};

/// Sample values for the fields that cannot hold any name.
const SAMPLES: [(&str, &str); 12] = [
    ("operation", "machineoperation"),
    ("ACKNOWLEDGED", "podium.dev/acknowledged"),
    ("address", "10.0.0.2"),
    ("cluster_kind", "validatingwebhookconfiguration"),
    ("cluster_object", "validatingwebhookconfiguration/absent"),
    ("kind", "deployment"),
    ("local", "8080"),
    ("object", "deployment/absent"),
    ("patch", "{}"),
    ("resource", "httproutes.gateway.networking.k8s.io"),
    ("target", "80"),
    ("workload_kind", "deployment"),
];

/// A string literal outside comments and test modules.
#[derive(Debug)]
pub struct Literal {
    /// Its text, without line continuations.
    pub text: String,
    /// The name of the macro, function or type in whose parentheses it stands.
    pub receiver: String,
}

/// One command in a message.
#[derive(Debug)]
pub struct PrintedCommand {
    pub path: PathBuf,
    /// The template of the message. That of a bare command is given backticks.
    pub message: String,
    /// The position of the command in the message.
    pub start: usize,
    /// The template of the command.
    pub command: String,
    /// Whether the message is built by `podium_remedy`, which quotes its values.
    pub is_quoted: bool,
}

impl PrintedCommand {
    /// The program and its arguments, with a sample value in each field.
    #[must_use]
    pub fn fill_words(&self) -> Vec<String> {
        let command = self.command.rsplit(" | ").next().unwrap_or_default();
        command.split_whitespace().map(fill_word).collect()
    }
}

impl std::fmt::Display for PrintedCommand {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: {}", self.path.display(), self.command)
    }
}

fn fill_word(word: &str) -> String {
    let mut parts = word.split(['{', '}']);
    let mut filled = parts.next().unwrap_or_default().to_owned();
    while let (Some(field), Some(text)) = (parts.next(), parts.next()) {
        let sample = SAMPLES.iter().find(|(name, _)| *name == field);
        filled += sample.map_or("absent", |(_, value)| value);
        filled += text;
    }
    filled
}

/// Lists the commands in all shipped source files.
///
/// # Errors
/// A file cannot be read, or is not Rust.
pub fn list() -> anyhow::Result<Vec<PrintedCommand>> {
    let mut commands = Vec::new();
    for path in files("*.rs")?.into_iter().filter(|path| is_shipped(path)) {
        for Literal { text, receiver } in read_literals(&path, &["podium ", "kubectl "])? {
            let is_quoted = receiver == "remedy" || receiver == "step";
            let message = if receiver == "step" { format!("`{text}`") } else { text };
            let mut searched = 0;
            // A command whose subcommand is a field names a spelling, and is no advice.
            for command in podium_remedy::list_commands(&message).filter(|it| *it != "podium {}") {
                let start =
                    searched + 1 + message[searched..].find(&format!("`{command}`")).unwrap_or(0);
                searched = start + command.len();
                let (path, message, command) = (path.clone(), message.clone(), command.to_owned());
                commands.push(PrintedCommand { path, message, start, command, is_quoted });
            }
        }
    }
    Ok(commands)
}

fn is_shipped(path: &Path) -> bool {
    let is_for_tests = |name: &str| {
        name.trim_end_matches(".rs").ends_with("tests")
            || name == "testing"
            || name == "third_party"
    };
    !path.iter().any(|name| is_for_tests(&name.to_string_lossy()))
}

/// Lists the string literals of a file. Parsing is slow, so a file that contains none of the `clues` counts as empty.
///
/// # Errors
/// The file cannot be read, or is not Rust.
pub fn read_literals(path: &Path, clues: &[&str]) -> anyhow::Result<Vec<Literal>> {
    let source = std::fs::read_to_string(project().join(path))?;
    let mut literals = Vec::new();
    if clues.iter().any(|clue| source.contains(clue)) {
        let tokens = source.parse().map_err(|error| anyhow!("{}: {error}", path.display()))?;
        collect_literals(tokens, "", &mut literals);
    }
    Ok(literals)
}

fn collect_literals(tokens: TokenStream, receiver: &str, literals: &mut Vec<Literal>) {
    let mut last_name = String::new();
    for token in tokens {
        match token {
            TokenTree::Ident(name) => last_name = name.to_string(),
            TokenTree::Group(group)
                if group.delimiter() == Delimiter::Brace && last_name == "tests" => {}
            TokenTree::Group(group) => {
                collect_literals(group.stream(), &std::mem::take(&mut last_name), literals);
            }
            // A doc comment is the attribute `doc = "…"`.
            TokenTree::Literal(literal) if last_name != "doc" => {
                let text = unquote(&literal.to_string());
                literals.extend(text.map(|text| Literal { text, receiver: receiver.to_owned() }));
            }
            TokenTree::Literal(_) | TokenTree::Punct(_) => {}
        }
    }
}

/// Returns the text of a string literal. Only quotes, newlines and line continuations are unescaped.
fn unquote(literal: &str) -> Option<String> {
    if let Some(raw) = literal.strip_prefix('r') {
        return Some(raw.trim_matches('#').strip_prefix('"')?.strip_suffix('"')?.to_owned());
    }
    let mut lines = literal.strip_prefix('"')?.strip_suffix('"')?.split("\\\n");
    let first = lines.next()?.to_owned();
    let joined = lines.fold(first, |text, line| text + line.trim_start());
    Some(joined.replace("\\\"", "\"").replace("\\n", "\n"))
}
