//! Finds where a corrupt log continues from the snapshot.
//!
//! An *anchor* is an offset at which the log provably ended with the snapshot's last entry. The snapshot replaces all
//! records before it, so corruption there loses nothing.

use super::{Corruption, read_segment, record_at};
use crate::disk::Disk;
use crate::encryption::Keys;
use crate::error::StoreError;
use crate::format::{Frame, v1, v2, v3};
use crate::state::Position;

#[derive(Debug, Clone, Copy)]
pub(super) struct Anchor {
    pub(super) segment: u64,
    pub(super) offset: usize,
    /// The snapshot's last entry.
    pub(super) previous: Position,
}

/// Returns the first point after the corruption at which replay can resume: just after a record that ends the log at
/// `covered`, the snapshot's last entry, or just before the entry that follows it.
pub(super) async fn find(
    disk: &dyn Disk,
    keys: &Keys,
    sequences: &[u64],
    damage: Corruption,
    covered: Position,
) -> Result<Option<Anchor>, StoreError> {
    // Only the leader that wrote `covered` can have written this entry, directly after it.
    let successor = Position { index: covered.index.saturating_add(1), ..covered };
    for &segment in sequences.iter().filter(|segment| **segment >= damage.segment) {
        let (_, bytes) = read_segment(disk, segment).await?;
        let mut offset = if segment == damage.segment { damage.offset as usize } else { 0 };
        while offset < bytes.len() {
            let Some(frame) =
                record_at(&bytes, offset).and_then(|_| Frame::read(&bytes[offset..]).ok())
            else {
                offset += 1;
                continue;
            };
            let entry = decode_entry_position(&frame, keys);
            if entry == Some(successor) {
                return Ok(Some(Anchor { segment, offset, previous: covered }));
            }
            offset += frame.length;
            if entry.or_else(|| decode_log_end(&frame)) == Some(covered) {
                return Ok(Some(Anchor { segment, offset, previous: covered }));
            }
        }
    }
    Ok(None)
}

fn decode_entry_position(frame: &Frame<'_>, keys: &Keys) -> Option<Position> {
    let position = if frame.is::<v1::Entry>() {
        frame.decode::<v1::Entry>().ok()?.position
    } else if frame.is::<v2::Entry>() {
        frame.decode::<v2::Entry>().ok()?.position
    } else {
        keys.decrypt_entry(frame.decode::<v3::Entry>().ok()?)?.0
    };
    Some(position.into())
}

/// Returns the end of the log that a segment header or a reset states.
fn decode_log_end(frame: &Frame<'_>) -> Option<Position> {
    let position = match frame.is::<v1::Segment>() {
        true => frame.decode::<v1::Segment>().ok()?.previous?,
        false => frame.decode::<v1::Reset>().ok()?.to,
    };
    Some(position.into())
}
