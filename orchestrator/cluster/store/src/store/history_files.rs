//! The files of the [history comparison](super::history_check): the saved state hashes, and two empty markers.

use std::io;

use crate::disk::Disk;
use crate::error::StoreError;
use crate::format::history::SavedSamples;
use crate::format::{self, Frame};
use crate::log::recover;
use crate::quarantine::Quarantine;
use crate::snapshot;

const HASHES: &str = "hashes";
const NEW_HASHES: &str = "hashes-new";
/// The member has stopped, because its history conflicts with that of the quorum.
pub(super) const DIVERGED: &str = "diverged";
/// An administrator has chosen the other history.
pub(super) const DISCARDED: &str = "discarded";

pub(super) async fn write_hashes(disk: &dyn Disk, saved: &SavedSamples) -> io::Result<()> {
    let file = disk.create(NEW_HASHES).await?;
    file.write_synced(0, format::to_vec(saved).into()).await?;
    disk.rename(NEW_HASHES, HASHES).await
}

/// Returns `None` if there is no intact file.
pub(super) async fn read_hashes(disk: &dyn Disk) -> Option<SavedSamples> {
    let file = disk.open(HASHES).await.ok()??;
    let length = file.length().await.ok()?;
    let bytes = file.read(0, length as usize).await.ok()?;
    Frame::read(&bytes).ok()?.decode().ok()
}

pub(super) async fn create_marker(disk: &dyn Disk, name: &str) -> io::Result<()> {
    disk.create(name).await?;
    disk.sync_directory().await
}

pub(super) async fn has_marker(disk: &dyn Disk, name: &str) -> Result<bool, StoreError> {
    let opened = disk.open(name).await;
    Ok(opened
        .map_err(|error| StoreError::disk(format!("opening the marker {name}"), error))?
        .is_some())
}

pub(super) async fn remove(disk: &dyn Disk, name: &str) -> io::Result<()> {
    if disk.open(name).await?.is_some() {
        disk.remove(name).await?;
    }
    disk.sync_directory().await
}

/// Sets a discarded history aside. The member then counts as damaged, so it votes again only once a leader has repaired
/// it.
pub(super) async fn finish_discard(disk: &dyn Disk) -> Result<(), StoreError> {
    if !has_marker(disk, DISCARDED).await? {
        return Ok(());
    }
    recover::mark(disk, 0).await?;
    let set_aside = async {
        let quarantine = Quarantine::begin(disk).await?;
        recover::set_aside(&quarantine, 0).await?;
        if disk.open(snapshot::NAME).await?.is_some() {
            quarantine.move_file(snapshot::NAME).await?;
        }
        for name in [HASHES, DIVERGED, DISCARDED] {
            remove(disk, name).await?;
        }
        Ok(())
    };
    set_aside.await.map_err(|error| StoreError::disk("setting a discarded history aside", error))
}
