//! A small record that must never be lost, in a file with two places: the vote, the keys.
//!
//! It is written to the first place, synced, then to the second, synced, and only then does it count. Whatever tears or flips in one
//! place, the other holds a record that is at least as new as every one that has counted.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use crate::format::{FormatError, Frame, StableFormat};

/// One place per block of the device, so that a torn write hurts one only.
pub(crate) const PLACE_BYTES: u64 = 4096;

/// One place, read.
enum FileSlot<T> {
    Blank,
    Bad,
    Good(T),
}

/// Opens or makes the file, durably. Gives the newest record by its `sequence`, if one has ever counted.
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
    file.reserve(2 * PLACE_BYTES).await.map_err(failed)?;
    file.sync().await.map_err(failed)?;
    disk.sync_names().await.map_err(failed)?;
    let bytes = file.read(0, 2 * PLACE_BYTES as usize).await.map_err(failed)?;
    let (first, second) = bytes.split_at(bytes.len().min(PLACE_BYTES as usize));
    let newest = match (read(name, first)?, read(name, second)?) {
        (FileSlot::Good(one), FileSlot::Good(two)) => {
            Some(if sequence(&one) >= sequence(&two) { one } else { two })
        }
        (FileSlot::Good(one), _) => Some(one),
        (_, FileSlot::Good(two)) => Some(two),
        // The first of all was torn, so it has not counted.
        (FileSlot::Bad | FileSlot::Blank, FileSlot::Blank) => None,
        (FileSlot::Bad | FileSlot::Blank, FileSlot::Bad) => return Err(lost(name)),
    };
    Ok((file, newest))
}

/// Returns when a frame is durable in both places.
pub(crate) async fn save(file: &dyn DiskFile, frame: Bytes) -> io::Result<()> {
    file.write_synced(0, frame.clone()).await?;
    file.write_synced(PLACE_BYTES, frame).await
}

/// Puts the newest frame into the place that lacks it. The one that has it is not touched: it may be the only good one.
pub(crate) async fn mend(file: &dyn DiskFile, frame: Bytes) -> io::Result<()> {
    for offset in [0, PLACE_BYTES] {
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
            Err(StoreError::Damaged { what: format!("the {name}: {error}") })
        }
    }
}

fn lost(name: &str) -> StoreError {
    let what = format!(
        "both copies of the {name} fail their checksums; this member must be removed from the cluster and its disk made blank"
    );
    StoreError::Damaged { what }
}
