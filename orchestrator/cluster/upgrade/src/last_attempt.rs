//! The note of the order that was booted last. It is on STATE, where the version before it finds it if the machine comes back with that.

use std::fs;
use std::io;
use std::path::Path;

use podium_node_common::atomic_file;

/// How often a generation of the order was booted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BootAttempts {
    pub(crate) generation: i64,
    pub(crate) times: u32,
}

impl BootAttempts {
    /// What was noted last. A note that cannot be read is none: then the order is tried once more.
    pub(crate) fn read(note: &Path) -> Self {
        let text = fs::read_to_string(note).unwrap_or_default();
        let (generation, times) = text.trim().split_once(' ').unwrap_or_default();
        let (generation, times) = (generation.parse(), times.parse());
        Self { generation: generation.unwrap_or_default(), times: times.unwrap_or_default() }
    }

    /// With this generation booted once more.
    pub(crate) fn and(self, generation: i64) -> Self {
        let times = if self.generation == generation { self.times } else { 0 };
        Self { generation, times: times.saturating_add(1) }
    }

    /// Notes it, durably.
    pub(crate) fn keep(self, note: &Path) -> io::Result<()> {
        fs::create_dir_all(note.parent().unwrap_or(note))?;
        atomic_file::replace(note, format!("{} {}\n", self.generation, self.times).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_tried_outlives_a_boot() {
        let folder = tempfile::tempdir().expect("a folder");
        let note = folder.path().join("os/tried");
        assert_eq!(BootAttempts::read(&note), BootAttempts::default());
        let tried = BootAttempts::default().and(6).and(7).and(7);
        assert_eq!(tried, BootAttempts { generation: 7, times: 2 });
        tried.keep(&note).expect("kept");
        assert_eq!(BootAttempts::read(&note), tried);
    }
}
