//! The packed layout of a bucket: small chunks in large packs. Decision 0006 has the reasons.
//!
//! ```text
//!   v2/roots/<name>   the manifest; `backups/<name>` is a copy that makes older releases report a later version
//!                     further copies protect a backup from pruning: see `protection`
//!   v2/pages/<id>     the pack and slot of each chunk in 1 GiB of a volume
//!   v2/hashes/<id>    that page again, with the chunks' hashes; only the next backup needs it
//!   v2/packs/<id>     a header and chunks
//!   v2/damaged/<id>   empty; no later backup uses this pack
//! ```
//!
//! The ID of a pack or page starts with the store revision of the backup that wrote it. One that is later than the
//! latest backup is *unfinished*. A backup reuses only unfinished packs and what the latest backup references, and
//! pruning leaves both alone. A request of a former leader that arrives late therefore harms nothing.

pub(crate) mod catalog;
pub(crate) mod index;
pub(crate) mod pack;
pub(crate) mod page;
pub(crate) mod read;
mod reuse;
#[doc(hidden)]
pub mod synthetic;
mod upload;
pub(crate) mod write;

use serde::{Deserialize, Serialize};

use crate::key::parse_hex;

/// The size of a volume's chunks.
pub const CHUNK_BYTES: usize = 64 << 10;

pub(crate) const ROOTS: &str = "v2/roots/";
pub(crate) const PAGES: &str = "v2/pages/";
pub(crate) const HASHES: &str = "v2/hashes/";
pub(crate) const PACKS: &str = "v2/packs/";
pub(crate) const DAMAGED: &str = "v2/damaged/";

/// A keyed BLAKE3 hash of a chunk. 128 bits suffice, because collisions cannot be searched for without the key.
pub(crate) type ChunkId = [u8; 16];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId {
    pub(crate) revision: u64,
    /// The start of the backup, in minutes of Unix time.
    pub(crate) minute: u32,
    /// Counts up from a random number, so that two runs with one revision do not collide.
    pub(crate) number: u32,
}

impl PackId {
    pub(crate) fn name(&self) -> String {
        self.name_under(PACKS)
    }

    pub(crate) fn name_under(&self, prefix: &str) -> String {
        format!("{prefix}{:016x}{:08x}{:08x}", self.revision, self.minute, self.number)
    }

    pub(crate) fn parse(prefix: &str, name: &str) -> Option<Self> {
        let bits = u128::from_be_bytes(parse_hex(name.strip_prefix(prefix)?)?);
        Some(Self {
            revision: (bits >> 64) as u64,
            minute: (bits >> 32) as u32,
            number: bits as u32,
        })
    }
}

pub(crate) fn count_minutes(time: jiff::Timestamp) -> u32 {
    u32::try_from(time.as_second() / 60).unwrap_or_default()
}

fn draw_random<const BYTES: usize>() -> [u8; BYTES] {
    const { assert!(BYTES <= size_of::<u128>()) };
    let bytes = podium_std_ext::draw_unique().to_le_bytes();
    std::array::from_fn(|index| bytes[index])
}
