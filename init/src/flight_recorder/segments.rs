//! The files of a boot with what was said: the first lines stay, the last ones take turns in two files.

use std::fs;
use std::path::Path;

use super::kmsg::Line;

/// What the kernel and PID 1 say until the node runs takes half of it.
const BEGIN_BYTES: u64 = 128 * 1024;
/// An idle machine says less in a month. One that says much keeps at least so much of its end.
const RECENT_BYTES: u64 = 192 * 1024;

/// One of the files.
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

    pub(super) fn room_bytes(self) -> u64 {
        match self {
            Self::Begin => BEGIN_BYTES,
            Self::Recent | Self::OtherRecent => RECENT_BYTES,
        }
    }

    /// Where to go on when it is full.
    pub(super) fn next(self) -> Self {
        match self {
            Self::Begin | Self::OtherRecent => Self::Recent,
            Self::Recent => Self::OtherRecent,
        }
    }
}

/// What there is of a boot, in the order in which it was said. The last one is where to go on.
pub(super) fn read(folder: &Path) -> Vec<(Segment, Vec<Line>)> {
    let lines = |part: Segment| -> Vec<Line> {
        let bytes = fs::read(folder.join(part.name())).unwrap_or_default();
        // What a cut has left of a line is none.
        String::from_utf8_lossy(&bytes).lines().filter_map(Line::parse).collect()
    };
    let mut parts: Vec<_> = Segment::ALL.map(|part| (part, lines(part))).into();
    parts.retain(|(part, lines)| *part == Segment::Begin || !lines.is_empty());
    parts.sort_by_key(|(part, lines)| (*part != Segment::Begin, lines.first().map(|line| line.at)));
    parts
}
