//! Encoding and compression of the batches of watch events that are sent to worker nodes.
//!
//! Changes shared by all nodes are deflated once, and the same bytes go to each. Batches compress well, because each
//! holds objects of one kind, which consist mostly of the same field names. Little more than keys and addresses
//! remains.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use podium_api::node_watch::{BatchPart, WatchBatch};
use podium_store::CacheChange;

use super::wire::{Change, FRAME_BYTES, WatchMessage};

/// Minimum batch size to compress.
const PACKED_BYTES_MIN: usize = 1024;
/// Size at which an uncompressed frame is closed, which leaves space for one large object.
const PLAIN_BYTES: usize = FRAME_BYTES / 4;

impl WatchMessage {
    /// Encodes a batch as ordered messages. Large parts that several nodes share are sent compressed, and other changes
    /// uncompressed. The last message carries the revision.
    pub(super) fn packed(batch: &WatchBatch) -> Vec<Self> {
        let mut messages = Vec::new();
        let mut plain = Vec::new();
        let mut plain_bytes = 0;
        for piece in &batch.pieces {
            if let BatchPart::Shared(shared) = piece
                && piece.bytes() >= PACKED_BYTES_MIN
            {
                flush_plain(&mut plain, &mut messages);
                messages.push(Self::Packed(shared.packed(pack).clone()));
                continue;
            }
            for change in piece.changes().iter().map(Change::from) {
                plain_bytes += change.bytes();
                plain.push(change);
                if plain_bytes >= PLAIN_BYTES {
                    flush_plain(&mut plain, &mut messages);
                    plain_bytes = 0;
                }
            }
        }
        let revision = batch.revision.0;
        if batch.is_snapshot {
            flush_plain(&mut plain, &mut messages);
            messages.push(Self::Whole { revision });
        } else {
            messages.push(Self::Changes { revision, changes: plain });
        }
        messages
    }
}

/// Moves the uncompressed changes, if there are any, into a message.
fn flush_plain(plain: &mut Vec<Change>, messages: &mut Vec<WatchMessage>) {
    if !plain.is_empty() {
        messages.push(WatchMessage::More(std::mem::take(plain)));
    }
}

fn pack(changes: &[CacheChange]) -> Bytes {
    let changes: Vec<Change> = changes.iter().map(Change::from).collect();
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    // In-memory writes cannot fail. If one did, nodes would reject the empty payload instead of reading it as no
    // changes.
    let written = postcard::to_stdvec(&changes).map(|bytes| encoder.write_all(&bytes));
    written.ok().and_then(|_| encoder.finish().ok()).unwrap_or_default().into()
}

/// Decompresses a batch. Returns `None` if it is invalid.
pub(super) fn unpack(packed: &[u8]) -> Option<Vec<Change>> {
    let mut bytes = Vec::new();
    DeflateDecoder::new(packed).take(FRAME_BYTES as u64).read_to_end(&mut bytes).ok()?;
    postcard::from_bytes(&bytes).ok()
}
