//! Log rotation for the flight recorder: one file keeps a boot's first lines, and two files alternate for the latest
//! lines.

use std::fs;
use std::path::Path;

use super::kmsg::Line;

/// About twice what the kernel and PID 1 log before the node starts.
const BEGIN_BYTES: u64 = 128 * 1024;
/// More than an idle machine logs in a month. A busy machine retains at least this much of its latest output.
const RECENT_BYTES: u64 = 192 * 1024;

/// One of a boot's log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Segment {
    Begin,
    Recent,
    OtherRecent,
}

impl Segment {
    const ALL: [Self; 3] = [Self::Begin, Self::Recent, Self::OtherRecent];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::Recent => "recent.0",
            Self::OtherRecent => "recent.1",
        }
    }

    pub(super) fn capacity_bytes(self) -> u64 {
        match self {
            Self::Begin => BEGIN_BYTES,
            Self::Recent | Self::OtherRecent => RECENT_BYTES,
        }
    }

    /// The segment to rotate to when this one is full.
    pub(super) fn next(self) -> Self {
        match self {
            Self::Begin | Self::OtherRecent => Self::Recent,
            Self::Recent => Self::OtherRecent,
        }
    }
}

/// Reads a boot's segments in chronological order. The last one is the active segment.
pub(super) fn read(folder: &Path) -> Vec<(Segment, Vec<Line>)> {
    let lines = |part: Segment| -> Vec<Line> {
        let bytes = fs::read(folder.join(part.name())).unwrap_or_default();
        // Skip lines that a torn write left unparsable.
        String::from_utf8_lossy(&bytes).lines().filter_map(Line::parse).collect()
    };
    let mut parts: Vec<_> = Segment::ALL.map(|part| (part, lines(part))).into();
    parts.retain(|(part, lines)| *part == Segment::Begin || !lines.is_empty());
    parts.sort_by_key(|(part, lines)| (*part != Segment::Begin, lines.first().map(|line| line.at)));
    parts
}
