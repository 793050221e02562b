//! Keeps the files of a damaged store under other names, so that a repair destroys no data.
//!
//! A file becomes `damaged-N-NAME`, where `N` counts the incidents. The files stay until their encryption key is
//! retired.

use std::io;

use bytes::Bytes;

use crate::disk::Disk;

const PREFIX: &str = "damaged-";

/// The files of one incident. The caller syncs the directory.
pub(crate) struct Quarantine<'a> {
    pub(crate) disk: &'a dyn Disk,
    incident: u64,
}

impl<'a> Quarantine<'a> {
    pub(crate) async fn begin(disk: &'a dyn Disk) -> io::Result<Self> {
        let last = disk.list().await?.iter().filter_map(|name| parse_incident(name)).max();
        Ok(Self { disk, incident: last.unwrap_or(0).saturating_add(1) })
    }

    pub(crate) async fn move_file(&self, name: &str) -> io::Result<()> {
        self.disk.rename(name, &self.name_copy(name)).await
    }

    /// Saves the contents of a file that is about to change.
    pub(crate) async fn save_copy(&self, name: &str, contents: Bytes) -> io::Result<()> {
        let copy = self.name_copy(name);
        let written = self.disk.create(&copy).await?.write_synced(0, contents).await;
        if written.is_err() {
            self.disk.remove(&copy).await?;
        }
        written
    }

    fn name_copy(&self, name: &str) -> String {
        format!("{PREFIX}{}-{name}", self.incident)
    }
}

/// Removes the files of all incidents.
pub(crate) async fn clear(disk: &dyn Disk) -> io::Result<()> {
    for name in disk.list().await?.iter().filter(|name| parse_incident(name).is_some()) {
        disk.remove(name).await?;
        disk.sync_directory().await?;
    }
    Ok(())
}

fn parse_incident(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}
