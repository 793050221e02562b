//! A file that keeps two copies (slots) of one small, critical record, so that the record survives a torn write or
//! corruption. It is used for the Raft vote and the encryption keys.
//!
//! A record is written and synced to the first slot, then to the second, and only then counts as saved. If one slot is
//! torn or corrupt, the other holds a record at least as new as the last saved one.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::format::{FormatError, Frame, StableFormat};

/// Size of each of the file's two slots: one device block, so that a torn write affects only one slot.
pub(crate) const SLOT_BYTES: u64 = 4096;

/// The contents of one slot.
enum FileSlot<T> {
    Blank,
    Bad,
    Good(T),
}

/// Opens or durably creates the file. Returns the record with the highest `sequence`, if any was saved.
pub(crate) async fn open<T: StableFormat>(
    disk: &dyn Disk,
    name: &str,
    sequence: fn(&T) -> u64,
) -> Result<(Arc<dyn DiskFile>, Option<T>), StoreError> {
    let failed = |error| StoreError::disk(format!("opening the {name} file"), error);
    let file = match disk.open(name).await.map_err(failed)? {
        Some(file) => file,
        None => disk.create(name).await.map_err(failed)?,
    };
    file.reserve(2 * SLOT_BYTES).await.map_err(failed)?;
    file.sync().await.map_err(failed)?;
    disk.sync_directory().await.map_err(failed)?;
    let bytes = file.read(0, 2 * SLOT_BYTES as usize).await.map_err(failed)?;
    let (first, second) = bytes.split_at(bytes.len().min(SLOT_BYTES as usize));
    let newest = match (read(name, first)?, read(name, second)?) {
        (FileSlot::Good(one), FileSlot::Good(two)) => {
            Some(if sequence(&one) >= sequence(&two) { one } else { two })
        }
        (FileSlot::Good(one), _) => Some(one),
        (_, FileSlot::Good(two)) => Some(two),
        // At most the very first write was torn, so nothing was saved.
        (FileSlot::Bad | FileSlot::Blank, FileSlot::Blank) => None,
        (FileSlot::Bad | FileSlot::Blank, FileSlot::Bad) => return Err(lost(name)),
    };
    Ok((file, newest))
}

/// Durably writes a frame to both slots.
pub(crate) async fn save(file: &dyn DiskFile, frame: Bytes) -> io::Result<()> {
    file.write_synced(0, frame.clone()).await?;
    file.write_synced(SLOT_BYTES, frame).await
}

/// Writes the newest frame to any slot that lacks it. A matching slot is left untouched, because it may be the only
/// valid one.
pub(crate) async fn repair(file: &dyn DiskFile, frame: Bytes) -> io::Result<()> {
    for offset in [0, SLOT_BYTES] {
        if file.read(offset, frame.len()).await? != frame {
            file.write_synced(offset, frame.clone()).await?;
        }
    }
    Ok(())
}

fn read<T: StableFormat>(name: &str, bytes: &[u8]) -> Result<FileSlot<T>, StoreError> {
    match Frame::read(bytes).and_then(|frame| frame.decode()) {
        Ok(record) => Ok(FileSlot::Good(record)),
        Err(FormatError::Blank) if bytes.iter().all(|byte| *byte == 0) => Ok(FileSlot::Blank),
        Err(FormatError::Blank | FormatError::Short | FormatError::Corrupt) => Ok(FileSlot::Bad),
        Err(error @ (FormatError::Unknown { .. } | FormatError::Malformed { .. })) => {
            Err(StoreError::Damaged { what: format!("cannot decode the {name} file: {error}") })
        }
    }
}

fn lost(name: &str) -> StoreError {
    let what = format!(
        "both copies of the {name} fail their checksums; remove this member from the cluster and wipe its disk"
    );
    StoreError::Damaged { what }
}
