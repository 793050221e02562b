//! The lines of a machine's log.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The node writes a line with this text and the current time, from which readers derive the time of all other lines.
pub const CLOCK_MARK: &str = "clock=";

/// A timestamped log line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Since the kernel started, in whole microseconds.
    pub at: Duration,
    /// One line of text.
    pub text: String,
}

impl Line {
    /// Parses the display format: `[   12.345678] text`.
    pub fn parse(line: &str) -> Option<Self> {
        let (time, text) = line.strip_prefix('[')?.split_once("] ")?;
        let (seconds, micros) = time.trim_start().split_once('.')?;
        let at = Duration::from_secs(seconds.parse().ok()?)
            .checked_add(Duration::from_micros(micros.parse().ok()?))?;
        Some(Self { at, text: text.to_owned() })
    }
}

impl fmt::Display for Line {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "[{:5}.{:06}] {}", self.at.as_secs(), self.at.subsec_micros(), self.text)
    }
}
