//! The encoding of packs and their chunks.
//!
//! ```text
//!   pack:   u32 length of the header, little-endian │ header, encrypted under the pack's name │ chunk …
//!   chunk:  ChaCha20-Poly1305 of (contents │ compression tag), keyed from the chunk's ID │ random nonce
//! ```
//!
//! Pages refer to a chunk by its slot in the header. Compaction empties slots and keeps their numbers, so it changes no
//! page.

use std::ops::Range;

use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

use super::{ChunkId, PackId, draw_random};
use crate::error::BackupError;
use crate::format::{decode, encode};
use crate::{Key, Reader};

pub(crate) const SLOTS_MAX: usize = 4096;
/// The size of a slot in the header, about.
pub(crate) const SLOT_BYTES: usize = 20;
/// The first request for a header. It suffices for a pack of incompressible chunks.
const FIRST_READ_BYTES: usize = 4096;
const ZSTD_LEVEL: i32 = 1;
const THOROUGH_ZSTD_LEVEL: i32 = 6;
/// Compression tags. Their values are stored.
const PLAIN: u8 = 1;
const ZSTD: u8 = 2;

/// Hashes, compresses and encrypts chunks.
pub(crate) struct Codec {
    hash_key: [u8; 32],
    cipher_key: [u8; 32],
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
}

impl Codec {
    pub(crate) fn new(key: &Key) -> Self {
        Self {
            hash_key: key.derive("packed id", &[]),
            cipher_key: key.derive("packed seal", &[]),
            compressor: Compressor::new(ZSTD_LEVEL).expect("the level is valid"),
            decompressor: Decompressor::default(),
        }
    }

    pub(crate) fn compress_thoroughly(&mut self) {
        self.compressor.set_compression_level(THOROUGH_ZSTD_LEVEL).expect("the level is valid");
    }

    pub(crate) fn hash(&self, contents: &[u8]) -> ChunkId {
        *blake3::keyed_hash(&self.hash_key, contents)
            .as_bytes()
            .first_chunk()
            .expect("BLAKE3 has 32 bytes")
    }

    /// Encrypts a chunk, compressed if that is allowed and makes it smaller. The result is the ciphertext of the
    /// contents and a format byte, the tag, and a random nonce.
    pub(crate) fn seal(&mut self, id: &ChunkId, contents: &[u8], may_compress: bool) -> Vec<u8> {
        let mut sealed =
            Vec::with_capacity(contents.len() + 1 + CHACHA20_POLY1305.tag_len() + NONCE_LEN);
        // Compression fails if its result does not fit.
        if may_compress
            && self
                .compressor
                .compress_to_buffer(contents, &mut sealed)
                .is_ok_and(|bytes| bytes < contents.len())
        {
            sealed.push(ZSTD);
        } else {
            sealed.clear();
            sealed.extend_from_slice(contents);
            sealed.push(PLAIN);
        }
        let nonce = draw_random();
        self.cipher(id)
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::empty(),
                &mut sealed,
            )
            .expect("a chunk is small");
        sealed.extend_from_slice(&nonce);
        sealed
    }

    /// Returns `None` if the chunk is damaged.
    pub(crate) fn open(&mut self, id: &ChunkId, sealed: &[u8]) -> Option<Bytes> {
        let (ciphertext, nonce) = sealed.split_last_chunk()?;
        let mut contents = ciphertext.to_vec();
        let bytes = self
            .cipher(id)
            .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut contents)
            .ok()?
            .len();
        contents.truncate(bytes);
        if contents.pop()? == ZSTD {
            let bytes = zstd::zstd_safe::get_frame_content_size(&contents).ok()??;
            contents =
                self.decompressor.decompress(&contents, usize::try_from(bytes).ok()?).ok()?;
        }
        // This finds memory errors of the machine that wrote the chunk.
        (self.hash(&contents) == *id).then(|| contents.into())
    }

    fn cipher(&self, id: &ChunkId) -> LessSafeKey {
        let key = blake3::keyed_hash(&self.cipher_key, id);
        LessSafeKey::new(
            UnboundKey::new(&CHACHA20_POLY1305, key.as_bytes()).expect("it takes 32 bytes"),
        )
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Slot {
    Empty,
    Chunk { id: ChunkId, bytes: u32 },
}

#[derive(Default)]
pub(crate) struct PackBuilder {
    pub(crate) slots: Vec<Slot>,
    pub(crate) body: Vec<u8>,
}

impl PackBuilder {
    /// Returns the chunk's slot.
    pub(crate) fn add(&mut self, id: ChunkId, sealed: &[u8]) -> u16 {
        self.body.extend_from_slice(sealed);
        self.slots.push(Slot::Chunk { id, bytes: sealed.len() as u32 });
        (self.slots.len() - 1) as u16
    }

    pub(crate) fn finish(self, key: &Key, id: PackId) -> Bytes {
        let header = key.seal(&id.name(), &encode(&self.slots), false);
        [&(header.len() as u32).to_le_bytes()[..], &header, &self.body].concat().into()
    }
}

/// A chunk and its byte range in a pack.
#[derive(Clone)]
pub(crate) struct StoredChunk {
    pub(crate) id: ChunkId,
    pub(crate) range: Range<usize>,
}

/// The chunk in each slot.
pub(crate) struct Header(pub(crate) Vec<Option<StoredChunk>>);

impl Header {
    pub(crate) async fn fetch(reader: Reader<'_>, pack: PackId) -> Result<Self, BackupError> {
        let name = pack.name();
        let mut start = reader.storage.get_range(&name, 0..FIRST_READ_BYTES).await?;
        let end = find_header_end(&start).min(2 * SLOTS_MAX * SLOT_BYTES);
        if end > start.len() {
            start = reader.storage.get_range(&name, 0..end).await?;
        }
        Self::parse(reader.key, pack, &start)
    }

    pub(crate) fn parse(key: &Key, pack: PackId, start: &[u8]) -> Result<Self, BackupError> {
        let name = pack.name();
        let mut end = find_header_end(start);
        let sealed = start.get(4..end).unwrap_or_default();
        let slots: Vec<Slot> = decode(&name, &key.open(&name, sealed.to_vec())?)?;
        let locate = |slot: Slot| {
            let Slot::Chunk { id, bytes } = slot else { return None };
            let start = end;
            end += bytes as usize;
            Some(StoredChunk { id, range: start..end })
        };
        Ok(Self(slots.into_iter().map(locate).collect()))
    }

    pub(crate) fn find(&self, slot: u16) -> Option<&StoredChunk> {
        self.0.get(usize::from(slot))?.as_ref()
    }
}

fn find_header_end(start: &[u8]) -> usize {
    start.first_chunk().map_or(0, |length| (u32::from_le_bytes(*length) as usize).saturating_add(4))
}

/// Rebuilds a pack with only its used chunks. They are verified, so that a bad download never replaces good data.
pub(crate) fn compact(
    key: &Key,
    id: PackId,
    pack: &[u8],
    is_used: impl Fn(usize) -> bool,
) -> Result<Bytes, BackupError> {
    let mut codec = Codec::new(key);
    let mut builder = PackBuilder::default();
    for (slot, chunk) in Header::parse(key, id, pack)?.0.into_iter().enumerate() {
        match chunk {
            Some(chunk) if is_used(slot) => {
                let sealed = pack.get(chunk.range).unwrap_or_default();
                codec.open(&chunk.id, sealed).ok_or_else(|| BackupError::Damaged(id.name()))?;
                builder.add(chunk.id, sealed);
            }
            Some(_) | None => builder.slots.push(Slot::Empty),
        }
    }
    Ok(builder.finish(key, id))
}
