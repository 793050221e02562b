//! Append-only encrypted file, used for snapshots.
//!
//! ```text
//!   header: key number │ nonce, 4 KiB, tag │ nonce, 4 KiB, tag │ … │ nonce, the rest, tag
//! ```
//!
//! Callers see plaintext at plaintext offsets, so snapshot transfer is the same with or without encryption. Each block
//! is bound to its file and position. Reads end before the first block that fails to decrypt, so the snapshot appears
//! truncated and is treated as corrupt.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};

use super::{Key, Keys, OVERHEAD_BYTES};
use crate::disk::DiskFile;
use crate::format::{self, Frame, v3};

/// Space reserved for the header frame.
const HEAD_BYTES: u64 = 64;
/// Size of an encrypted block. It is small so that the first block, which holds the membership, survives corruption
/// elsewhere.
const BLOCK_BYTES: u64 = 4096;
const WRITTEN_BYTES: u64 = BLOCK_BYTES + OVERHEAD_BYTES as u64;

/// A plaintext view of a file, and its key number if it is encrypted.
pub(crate) type OpenedFile = (Arc<dyn DiskFile>, Option<u64>);

impl Keys {
    /// Wraps an empty file for writing, with encryption if there is a key.
    pub(crate) async fn begin_file(&self, file: Arc<dyn DiskFile>) -> io::Result<OpenedFile> {
        let Some(key) = self.current() else { return Ok((file, None)) };
        let head = v3::EncryptionHeader { key: key.number(), id: key.nonce() };
        let mut frame = format::to_vec(&head);
        frame.resize(HEAD_BYTES as usize, 0);
        file.write(0, frame.into()).await?;
        Ok(EncryptedFile::opened(file, key, &head))
    }

    /// Wraps a file to decrypt it on reading. A plaintext file is returned unchanged. So is a file whose key is
    /// missing, which then fails to parse.
    pub(crate) async fn open_file(&self, file: Arc<dyn DiskFile>) -> io::Result<OpenedFile> {
        if self.current().is_none() {
            return Ok((file, None));
        }
        let bytes = file.read(0, HEAD_BYTES as usize).await?;
        let head = Frame::read(&bytes).and_then(|frame| frame.decode::<v3::EncryptionHeader>());
        Ok(match head.ok().and_then(|head| Some((self.numbered(head.key)?, head))) {
            Some((key, head)) => EncryptedFile::opened(file, key, &head),
            None => (file, None),
        })
    }
}

#[derive(Debug)]
struct EncryptedFile {
    file: Arc<dyn DiskFile>,
    key: Arc<Key>,
    id: [u8; 12],
    /// The number of full blocks, and the partial last block, which the next append rewrites.
    end: futures::lock::Mutex<(u64, Vec<u8>)>,
}

impl EncryptedFile {
    fn opened(file: Arc<dyn DiskFile>, key: Arc<Key>, head: &v3::EncryptionHeader) -> OpenedFile {
        let end = futures::lock::Mutex::default();
        (Arc::new(Self { file, key, id: head.id, end }), Some(head.key))
    }

    fn associated_data(&self, piece: u64) -> Vec<u8> {
        [&self.id[..], &piece.to_le_bytes()].concat()
    }

    /// Encrypts and writes bytes at `offset`, which must be the end of the plaintext. A partial last block is rewritten
    /// together with the new bytes.
    async fn append(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut end = self.end.lock().await;
        let (first_block, partial_block) = &*end;
        if offset
            != first_block.saturating_mul(BLOCK_BYTES).saturating_add(partial_block.len() as u64)
        {
            return Err(only_appended());
        }
        let first_block = *first_block;
        let plaintext = [partial_block, bytes].concat();
        let block_count = plaintext.len().div_ceil(BLOCK_BYTES as usize);
        let mut ciphertext = Vec::with_capacity(block_count * WRITTEN_BYTES as usize);
        for (number, block) in (first_block..).zip(plaintext.chunks(BLOCK_BYTES as usize)) {
            self.key.encrypt(&self.associated_data(number), block, &mut ciphertext);
        }
        self.file
            .write(
                HEAD_BYTES.saturating_add(first_block.saturating_mul(WRITTEN_BYTES)),
                ciphertext.into(),
            )
            .await?;
        let full_blocks = plaintext.len() as u64 / BLOCK_BYTES;
        *end = (
            first_block.saturating_add(full_blocks),
            plaintext[full_blocks.saturating_mul(BLOCK_BYTES) as usize..].to_vec(),
        );
        Ok(())
    }

    async fn read_clear(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let (first, skipped) = (offset / BLOCK_BYTES, (offset % BLOCK_BYTES) as usize);
        let pieces = (skipped + length).div_ceil(BLOCK_BYTES as usize);
        let at = HEAD_BYTES.saturating_add(first.saturating_mul(WRITTEN_BYTES));
        let mut written = Vec::from(self.file.read(at, pieces * WRITTEN_BYTES as usize).await?);
        let mut clear = Vec::with_capacity(written.len());
        for (number, piece) in (first..).zip(written.chunks_mut(WRITTEN_BYTES as usize)) {
            let Some(piece) = self.key.decrypt(&self.associated_data(number), piece) else { break };
            clear.extend_from_slice(piece);
        }
        clear.truncate(skipped + length);
        let begin = skipped.min(clear.len());
        Ok(Bytes::from(clear).slice(begin..))
    }
}

fn only_appended() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "encrypted files are append-only")
}

impl DiskFile for EncryptedFile {
    fn length(&self) -> BoxFuture<'_, io::Result<u64>> {
        async move {
            let written = self.file.length().await?.saturating_sub(HEAD_BYTES);
            Ok(written.saturating_sub(
                written.div_ceil(WRITTEN_BYTES).saturating_mul(OVERHEAD_BYTES as u64),
            ))
        }
        .boxed()
    }

    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.read_clear(offset, length).boxed()
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        async move { self.append(offset, &bytes).await }.boxed()
    }

    fn reserve(&self, _: u64) -> BoxFuture<'_, io::Result<()>> {
        ready(Err(only_appended())).boxed()
    }

    fn truncate(&self, _: u64) -> BoxFuture<'_, io::Result<()>> {
        ready(Err(only_appended())).boxed()
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        self.file.sync()
    }
}
