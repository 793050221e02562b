//! Model of a replica's file on a disk with a volatile write cache.

use crate::rng::Rng;

/// Maximum volume size in blocks. Each byte of the size in the ReplicatedVolume stands for one block, which has its own dirty bit.
pub(crate) const BLOCKS: usize = 8;

/// The content of each block, as a stamp that is higher for a later write. A stamp is odd if its write was torn, and even otherwise.
pub(crate) type Blocks = [u64; BLOCKS];

#[derive(Debug, Clone)]
pub(crate) struct File {
    pub(crate) size: u64,
    /// The contents that reads return.
    pub(crate) cached: Blocks,
    /// The contents that survive power loss.
    pub(crate) durable: Blocks,
    pub(crate) bits: u8,
    /// Whether the file is linked. An unlinked file stays writable while it is open.
    pub(crate) is_linked: bool,
}

/// A block request from md (Linux software RAID).
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request {
    Read(usize),
    Write(usize, u64),
    Flush,
    ReadBits,
    /// Writes the dirty-block bitmap durably, with a preceding flush and FUA (force unit access).
    WriteBits(u8),
}

impl File {
    pub(crate) fn new(size: u64, stamp: u64) -> Self {
        let blocks = std::array::from_fn(|block| if (block as u64) < size { stamp } else { 0 });
        Self { size, cached: blocks, durable: blocks, bits: 0, is_linked: true }
    }

    /// Executes a request and returns the value read.
    pub(crate) fn serve(&mut self, request: Request) -> u64 {
        match request {
            Request::Read(block) => return self.cached[block],
            Request::ReadBits => return self.bits.into(),
            Request::Write(block, stamp) => self.cached[block] = stamp,
            Request::Flush => self.durable = self.cached,
            Request::WriteBits(bits) => (self.durable, self.bits) = (self.cached, bits),
        }
        0
    }

    /// Each write that was not flushed is lost, kept or torn.
    pub(crate) fn lose_power(&mut self, dice: &mut Rng) {
        for (durable, cached) in self.durable.iter_mut().zip(self.cached) {
            if *durable != cached {
                *durable = [*durable, *durable, cached, cached | 1][dice.within(0..4) as usize];
            }
        }
        self.cached = self.durable;
    }
}
