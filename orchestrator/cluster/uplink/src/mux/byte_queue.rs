//! A byte queue in chunks. One contiguous buffer would pass malloc's mmap threshold, and be mapped and zeroed for each
//! flow-control window.

use std::collections::VecDeque;

const CHUNK_BYTES: usize = 64 * 1024;
/// Capacity that an empty queue retains, enough for a heartbeat.
const SPARE_BYTES: usize = 256;
/// A chunk that grows beyond this gets its full size at once.
const SMALL_BYTES: usize = 4096;

#[derive(Default)]
pub(super) struct ByteQueue {
    chunks: VecDeque<Vec<u8>>,
    /// The consumed bytes of the first chunk.
    offset: usize,
    length: usize,
}

impl ByteQueue {
    pub(super) fn len(&self) -> usize {
        self.length
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Appends bytes, in chunks of at most [`CHUNK_BYTES`]. A chunk gets its full capacity once it exceeds
    /// [`SMALL_BYTES`].
    pub(super) fn extend(&mut self, mut bytes: &[u8]) {
        self.length += bytes.len();
        while !bytes.is_empty() {
            let Some(chunk) = self.chunks.back_mut().filter(|chunk| chunk.len() < CHUNK_BYTES)
            else {
                self.chunks.push_back(Vec::new());
                continue;
            };
            let free_bytes = CHUNK_BYTES - chunk.len();
            if chunk.len() + bytes.len() > SMALL_BYTES {
                chunk.reserve_exact(free_bytes);
            }
            let (head, rest) = bytes.split_at(free_bytes.min(bytes.len()));
            chunk.extend_from_slice(head);
            bytes = rest;
        }
    }

    /// Returns the next bytes: at least one, unless the queue is empty.
    pub(super) fn front(&self) -> &[u8] {
        self.chunks.front().map_or(&[], |chunk| &chunk[self.offset..])
    }

    /// Removes bytes that [`Self::front`] returned.
    pub(super) fn consume(&mut self, count: usize) {
        self.offset += count;
        self.length -= count;
        let Some(chunk) = self.chunks.front_mut().filter(|chunk| chunk.len() == self.offset) else {
            return;
        };
        self.offset = 0;
        chunk.clear();
        if chunk.capacity() > SPARE_BYTES {
            self.chunks.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_keep_their_order_and_an_empty_queue_frees_its_chunks() {
        let mut queue = ByteQueue::default();
        for length in [0, 7, 3 * CHUNK_BYTES + 5, 7, CHUNK_BYTES] {
            let (sent, mut received): (Vec<u8>, _) =
                ((0..length).map(|index| (index % 251) as u8).collect(), Vec::new());
            sent.chunks(1000).for_each(|piece| queue.extend(piece));
            while !queue.is_empty() {
                let count = queue.front().len().min(777);
                received.extend_from_slice(&queue.front()[..count]);
                queue.consume(count);
            }
            assert_eq!(received, sent);
            assert!(queue.chunks.iter().map(Vec::capacity).sum::<usize>() <= SPARE_BYTES);
        }
    }
}
