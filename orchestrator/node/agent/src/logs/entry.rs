//! Parser for CRI log entries: `2026-11-21T10:34:28.123456789Z stdout F text`.

use super::LogOrigin;

/// A parsed line of a log file in the CRI format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The unparsed timestamp.
    pub time: &'a str,
    pub origin: LogOrigin,
    /// True if the line continues in the next entry.
    pub partial: bool,
    /// The logged text, without the trailing newline.
    pub text: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Parses one line. Returns `None` if it is truncated or not in the CRI format.
    #[must_use]
    pub fn parse(line: &'a [u8]) -> Option<Self> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let mut parts = line.splitn(4, |byte| *byte == b' ');
        let time = std::str::from_utf8(parts.next()?).ok()?;
        let origin = match parts.next()? {
            b"stdout" => LogOrigin::Stdout,
            b"stderr" => LogOrigin::Stderr,
            _ => return None,
        };
        let partial = match parts.next()? {
            b"F" => false,
            b"P" => true,
            _ => return None,
        };
        Some(Self { time, origin, partial, text: parts.next().unwrap_or_default() })
    }
}
