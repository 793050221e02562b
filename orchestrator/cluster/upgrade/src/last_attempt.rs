//! Record of the last upgrade boot attempt. It is on the STATE partition, where the previous version finds it after a rollback.

use std::fs;
use std::io;
use std::path::Path;

use podium_node_common::atomic_file;

/// The number of boot attempts for one generation of the upgrade request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BootAttempts {
    pub(crate) generation: i64,
    pub(crate) times: u32,
}

impl BootAttempts {
    /// Reads the record. An unreadable record counts as no attempt, so the upgrade is tried again.
    pub(crate) fn read(note: &Path) -> Self {
        let text = fs::read_to_string(note).unwrap_or_default();
        let (generation, times) = text.trim().split_once(' ').unwrap_or_default();
        let (generation, times) = (generation.parse(), times.parse());
        Self { generation: generation.unwrap_or_default(), times: times.unwrap_or_default() }
    }

    /// Adds one attempt for this generation.
    pub(crate) fn and(self, generation: i64) -> Self {
        let times = if self.generation == generation { self.times } else { 0 };
        Self { generation, times: times.saturating_add(1) }
    }

    /// Durably writes the record.
    pub(crate) fn keep(self, note: &Path) -> io::Result<()> {
        fs::create_dir_all(note.parent().unwrap_or(note))?;
        atomic_file::replace(note, format!("{} {}\n", self.generation, self.times).as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_attempts_persist_across_reboot() {
        let folder = tempfile::tempdir().expect("a folder");
        let note = folder.path().join("os/tried");
        assert_eq!(BootAttempts::read(&note), BootAttempts::default());
        let tried = BootAttempts::default().and(6).and(7).and(7);
        assert_eq!(tried, BootAttempts { generation: 7, times: 2 });
        tried.keep(&note).expect("kept");
        assert_eq!(BootAttempts::read(&note), tried);
    }
}
