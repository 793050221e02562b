//! Command output as text, JSON or YAML (`--output`).
//!
//! stdout has only the result. Progress goes to stderr through [`crate::progress`].

use std::io::{ErrorKind, IsTerminal as _, Write};
use std::sync::OnceLock;

use clap::ValueEnum;
use serde_json::Value;

/// The process-wide output format.
static FORMAT: OnceLock<Format> = OnceLock::new();

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Text,
    /// JSON.
    Json,
    /// YAML, with the same fields as JSON.
    Yaml,
}

/// Sets the output format. Called once, before the command runs.
pub(crate) fn choose(format: Format) {
    FORMAT.get_or_init(|| format);
}

/// Returns whether the output is JSON or YAML.
pub(crate) fn is_structured() -> bool {
    matches!(FORMAT.get(), Some(Format::Json | Format::Yaml))
}

/// Prints a command's result in the selected format. Called once per command.
pub(crate) fn print_result(value: &Value, summary: impl AsRef<str>) -> anyhow::Result<()> {
    let text = match FORMAT.get() {
        Some(Format::Json) => format!("{value:#}"),
        Some(Format::Yaml) => serde_saphyr::to_string(value)?,
        Some(Format::Text) | None => sanitize(summary.as_ref()),
    };
    write_lines(&mut std::io::stdout().lock(), text.lines()).map(drop)
}

/// Prints log lines, as `{"line": …}` in structured formats. Returns `false` if stdout is closed.
pub(crate) fn log<'a>(log_lines: impl IntoIterator<Item = &'a str>) -> anyhow::Result<bool> {
    let mut out = std::io::stdout().lock();
    if !is_structured() {
        if out.is_terminal() {
            return write_lines(&mut out, log_lines.into_iter().map(sanitize));
        }
        return write_lines(&mut out, log_lines);
    }
    // JSON is YAML's flow style, so a dash makes each line an item of one list.
    let item_prefix = if FORMAT.get() == Some(&Format::Yaml) { "- " } else { "" };
    let encode =
        |line: &str| format!("{item_prefix}{}", serde_json::json!({"line": line.trim_end()}));
    write_lines(&mut out, log_lines.into_iter().map(encode))
}

/// Aligns rows under a header. An empty cell is shown as `-`.
pub(crate) fn table<'a, const N: usize>(
    header: [&'a str; N],
    rows: impl Iterator<Item = [&'a str; N]>,
) -> String {
    format_rows(header, rows.map(|row| row.map(str::to_owned)))
}

/// Aligns the columns of rows of any length.
pub(crate) fn align(rows: &[Vec<String>]) -> String {
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(String::len).max();
    let widths: Vec<usize> = (0..).map_while(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{:width$}  ", if cell.is_empty() { "-" } else { cell }));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}

/// Like [`table`], for rows that own their text.
pub(crate) fn format_rows<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    align(
        &std::iter::once(header.map(str::to_owned)).chain(rows).map(Vec::from).collect::<Vec<_>>(),
    )
}

/// Removes terminal control characters from untrusted text.
pub(crate) fn sanitize(text: &str) -> String {
    text.replace(
        |character: char| character.is_control() && character != '\n' && character != '\t',
        "",
    )
}

/// Writes lines and returns `false` on a closed pipe, which is not an error (`podium logs | head`).
fn write_lines(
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
    fn closed_pipe_stops_output_without_error() {
        struct StdoutClosed;
        impl Write for StdoutClosed {
            fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
                Err(ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> std::io::Result<()> {
                Ok(())
            }
        }
        assert!(!write_lines(&mut StdoutClosed, ["line"]).expect("no error"));
        let mut out = Vec::new();
        assert!(write_lines(&mut out, ["one\r\n", "two"]).expect("printed"));
        assert_eq!(out, b"one\ntwo\n");
    }

    #[test]
    fn terminal_control_characters_are_removed() {
        assert_eq!(sanitize("a\u{1b}[2J\rb\n\u{9b}c"), "a[2Jb\nc");
    }
}
