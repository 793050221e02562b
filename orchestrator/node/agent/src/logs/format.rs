//! Log entry filtering and formatting for `kubectl logs`.

use jiff::Timestamp;

use super::entry::Entry;
use super::{LogOptions, LogOrigin};

/// Whether one of the client's limits (`limitBytes` or `tailLines`) has been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    More,
    LimitReached,
}

/// Filters and formats entries.
pub(super) struct Format {
    since: Option<Timestamp>,
    stream: Option<LogOrigin>,
    timestamps: bool,
    /// What remains of `limitBytes`, if that is set.
    remaining_bytes: Option<u64>,
    /// What remains of `tailLines`, unless the client follows. The container can write more lines during the read.
    remaining_lines: Option<u64>,
    /// Whether the next log entry begins a new line of output.
    at_line_start: bool,
}

impl Format {
    pub(super) fn new(options: &LogOptions) -> Self {
        Self {
            since: options.since,
            stream: options.stream,
            timestamps: options.timestamps,
            remaining_bytes: options.limit_bytes,
            remaining_lines: options.tail_lines.filter(|_| !options.follow),
            at_line_start: true,
        }
    }

    /// Formats complete log lines into `out`. Malformed lines are skipped. Stops at the request's limits.
    pub(super) fn write(&mut self, lines: &[u8], out: &mut Vec<u8>) -> Progress {
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            if self.remaining_lines == Some(0) {
                return Progress::LimitReached;
            }
            self.remaining_lines = self.remaining_lines.map(|count| count.saturating_sub(1));
            let Some(entry) = Entry::parse(line) else { continue };
            if !self.wants(&entry) {
                continue;
            }
            let start = out.len();
            if self.timestamps && self.at_line_start {
                out.extend_from_slice(entry.time.as_bytes());
                out.push(b' ');
            }
            out.extend_from_slice(entry.text);
            if !entry.partial {
                out.push(b'\n');
            }
            self.at_line_start = !entry.partial;
            if let Some(remaining_bytes) = &mut self.remaining_bytes {
                let written = u64::try_from(out.len() - start).unwrap_or(u64::MAX);
                if written >= *remaining_bytes {
                    out.truncate(start + usize::try_from(*remaining_bytes).unwrap_or(usize::MAX));
                    *remaining_bytes = 0;
                    return Progress::LimitReached;
                }
                *remaining_bytes = remaining_bytes.saturating_sub(written);
            }
        }
        Progress::More
    }

    fn wants(&self, entry: &Entry<'_>) -> bool {
        let late_enough = self
            .since
            .is_none_or(|since| entry.time.parse::<Timestamp>().is_ok_and(|time| time >= since));
        late_enough && self.stream.is_none_or(|stream| stream == entry.origin)
    }
}
