//! What a command tells: words for people, or with `--output json` one value for programs.
//!
//! Standard output has the result and nothing else. How far a command is goes to standard error: [`crate::progress`].

use std::io::{ErrorKind, IsTerminal as _, Write};
use std::sync::OnceLock;

use clap::ValueEnum;
use serde_json::Value;

/// As standard output is, it is one for the process.
static FORMAT: OnceLock<Format> = OnceLock::new();

/// For whom a result is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
    /// YAML, with the same fields as JSON.
    Yaml,
}

/// Said once, before the command runs.
pub(crate) fn choose(format: Format) {
    FORMAT.get_or_init(|| format);
}

/// Whether a program reads.
pub(crate) fn is_structured() -> bool {
    matches!(FORMAT.get(), Some(Format::Json | Format::Yaml))
}

/// Prints a command's result, in the form that was asked for. A command calls it once.
pub(crate) fn tell(value: &Value, words: impl AsRef<str>) -> anyhow::Result<()> {
    let text = match FORMAT.get() {
        Some(Format::Json) => format!("{value:#}"),
        Some(Format::Yaml) => serde_saphyr::to_string(value)?,
        Some(Format::Text) | None => harmless(words.as_ref()),
    };
    lines(&mut std::io::stdout().lock(), text.lines()).map(drop)
}

/// Prints lines of a log, for programs each as `{"line": …}`. False if nobody reads any more.
pub(crate) fn log<'a>(said: impl IntoIterator<Item = &'a str>) -> anyhow::Result<bool> {
    let mut out = std::io::stdout().lock();
    if !is_structured() {
        if out.is_terminal() {
            return lines(&mut out, said.into_iter().map(harmless));
        }
        return lines(&mut out, said);
    }
    // JSON is YAML's flow style, so a dash makes each line an item of one list.
    let item = if FORMAT.get() == Some(&Format::Yaml) { "- " } else { "" };
    let line = |line: &str| format!("{item}{}", serde_json::json!({"line": line.trim_end()}));
    lines(&mut out, said.into_iter().map(line))
}

/// Aligns rows under a header. An empty cell is shown as `-`.
pub(crate) fn table<'a, const N: usize>(
    header: [&'a str; N],
    rows: impl Iterator<Item = [&'a str; N]>,
) -> String {
    let rows = rows.map(|row| row.map(|cell| if cell.is_empty() { "-" } else { cell }));
    let rows: Vec<_> = std::iter::once(header).chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let line = |row: &[&str; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  "));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}

/// Without what a terminal would obey: tenants write some of what is shown.
pub(crate) fn harmless(text: &str) -> String {
    text.replace(|it: char| it.is_control() && it != '\n' && it != '\t', "")
}

/// False if nobody reads any more: `podium logs | head` closes the pipe, and that is no error.
fn lines(
    out: &mut impl Write,
    lines: impl IntoIterator<Item = impl AsRef<str>>,
) -> anyhow::Result<bool> {
    let printed = lines
        .into_iter()
        .try_for_each(|line| writeln!(out, "{}", line.as_ref().trim_end_matches(['\r', '\n'])))
        .and_then(|()| out.flush());
    match printed {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        printed => Ok(printed.map(|()| true)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_reads_no_more_ends_it() {
        struct StdoutClosed;
        impl Write for StdoutClosed {
            fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
                Err(ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> std::io::Result<()> {
                Ok(())
            }
        }
        assert!(!lines(&mut StdoutClosed, ["line"]).expect("no error"));
        let mut out = Vec::new();
        assert!(lines(&mut out, ["one\r\n", "two"]).expect("printed"));
        assert_eq!(out, b"one\ntwo\n");
    }

    #[test]
    fn nobody_commands_the_terminal() {
        assert_eq!(harmless("a\u{1b}[2J\rb\n\u{9b}c"), "a[2Jb\nc");
    }
}
