//! Sparse file contents for the simulated disk, so that preallocated log segments use no memory. The visible and durable versions share
//! their buffers.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::executor::Core;

/// The unit that a device writes atomically. Half of all torn writes are cut at a multiple of it.
const SECTOR_BYTES: usize = 512;

#[derive(Clone, Default)]
pub(super) struct Content {
    /// Non-empty, non-overlapping extents by offset. Gaps read as zeros.
    pieces: BTreeMap<usize, Bytes>,
    /// The offset after which all bytes are zero.
    stored: usize,
    /// The file length, which is never less than `stored`.
    length: usize,
}

impl Content {
    pub(super) fn length(&self) -> usize {
        self.length
    }

    /// The length of the prefix that may hold non-zero bytes.
    pub(super) fn stored(&self) -> usize {
        self.stored
    }

    pub(super) fn read(&self, offset: usize, length: usize) -> Bytes {
        let end = offset.saturating_add(length).min(self.length);
        let start = offset.min(end);
        let first = self.pieces.range(..=start).next_back();
        if let Some((at, piece)) = first.filter(|(at, piece)| *at + piece.len() >= end) {
            return piece.slice(start - at..end - at);
        }
        let mut bytes = vec![0; end - start];
        let from = first.map_or(start, |(at, _)| *at);
        for (at, piece) in self.pieces.range(from..end) {
            let (left, right) = (start.max(*at), end.min(at + piece.len()));
            if left < right {
                bytes[left - start..right - start].copy_from_slice(&piece[left - at..right - at]);
            }
        }
        bytes.into()
    }

    pub(super) fn flip(&mut self, bit: usize) {
        let at = bit / 8;
        if at < self.stored {
            let flipped = self.read(at, 1)[0] ^ 1 << (bit % 8);
            self.write(at, Bytes::copy_from_slice(&[flipped]));
        }
    }

    fn write(&mut self, offset: usize, bytes: Bytes) {
        let end = offset + bytes.len();
        self.stored = self.stored.max(end);
        self.length = self.length.max(end);
        if bytes.is_empty() {
            return;
        }
        self.clear(offset, end);
        self.pieces.insert(offset, bytes);
    }

    fn truncate(&mut self, length: usize) {
        self.clear(length, usize::MAX);
        self.stored = self.stored.min(length);
        self.length = self.length.min(length);
    }

    /// Zeroes a byte range.
    fn clear(&mut self, start: usize, end: usize) {
        while let Some((&at, piece)) = self.pieces.range(..end).next_back() {
            let piece_end = at + piece.len();
            if piece_end <= start {
                break;
            }
            let before = (at < start).then(|| piece.slice(..start - at));
            let behind = (piece_end > end).then(|| piece.slice(end - at..));
            self.pieces.remove(&at);
            self.pieces.extend(before.map(|piece| (at, piece)));
            self.pieces.extend(behind.map(|piece| (end, piece)));
        }
    }
}

#[derive(Debug)]
pub(super) enum Change {
    Write { offset: usize, bytes: Bytes },
    Reserve(usize),
    Truncate(usize),
}

impl Change {
    /// Returns the minimum file length after this change.
    pub(super) fn end(&self) -> usize {
        match self {
            Self::Write { offset, bytes } => offset + bytes.len(),
            Self::Reserve(length) => *length,
            Self::Truncate(_) => 0,
        }
    }

    pub(super) fn apply(&self, content: &mut Content) {
        match self {
            Self::Write { offset, bytes } => content.write(*offset, bytes.clone()),
            Self::Reserve(length) => content.length = content.length.max(*length),
            Self::Truncate(length) => content.truncate(*length),
        }
    }

    /// Tears a write, keeping a random prefix or suffix. Other changes are atomic.
    pub(super) fn tear(self, core: &Core) -> Option<Self> {
        let Self::Write { offset, bytes } = self else { return None };
        let mut cut = usize::try_from(core.below(bytes.len() as u64)).unwrap_or(0);
        if core.one_in(2) {
            cut = ((offset + cut) / SECTOR_BYTES * SECTOR_BYTES)
                .saturating_sub(offset)
                .min(bytes.len());
        }
        if core.one_in(4) {
            return Some(Self::Write { offset: offset + cut, bytes: bytes.slice(cut..) });
        }
        Some(Self::Write { offset, bytes: bytes.slice(..cut) })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::{Strategy, any, prop_assert_eq, prop_oneof, proptest};

    use super::{Change, Content};

    /// Reference model: applies the changes to a plain byte vector.
    fn plain(changes: &[Change]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for change in changes {
            bytes.resize(bytes.len().max(change.end()), 0);
            match change {
                Change::Write { offset, bytes: new } => {
                    bytes[*offset..offset + new.len()].copy_from_slice(new);
                }
                Change::Reserve(_) => {}
                Change::Truncate(length) => bytes.truncate(*length),
            }
        }
        bytes
    }

    fn change() -> impl Strategy<Value = Change> {
        let write = (0..60_usize, proptest::collection::vec(1..=255_u8, 0..30))
            .prop_map(|(offset, bytes)| Change::Write { offset, bytes: Bytes::from(bytes) });
        prop_oneof![
            6 => write,
            1 => (0..90_usize).prop_map(Change::Reserve),
            1 => (0..90_usize).prop_map(Change::Truncate),
        ]
    }

    proptest! {
        #[test]
        fn sparse_content_matches_plain_model(
            changes in proptest::collection::vec(change(), 0..20),
            offset in 0..100_usize,
            length in 0..100_usize,
            bit in any::<proptest::sample::Index>(),
        ) {
            let (mut content, mut plain) = (Content::default(), plain(&changes));
            changes.iter().for_each(|change| change.apply(&mut content));
            if content.stored() > 0 {
                let bit = bit.index(content.stored() * 8);
                content.flip(bit);
                plain[bit / 8] ^= 1 << (bit % 8);
            }
            prop_assert_eq!(content.length(), plain.len());
            prop_assert_eq!(&content.read(0, usize::MAX)[..], &plain[..]);
            let end = (offset + length).min(plain.len());
            prop_assert_eq!(&content.read(offset, length)[..], &plain[offset.min(end)..end]);
            prop_assert_eq!(plain[content.stored()..].iter().position(|byte| *byte != 0), None);
        }
    }
}
