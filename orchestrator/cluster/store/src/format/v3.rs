//! Serialization types of the store's format version 3 (feature level 3), which adds encrypted files
//! ([`crate::encryption`]). They are never sent over the network. As in [`super::v1`], they must never change.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Kind, StableFormat, v1, v2};

impl StableFormat for Entry {
    const KIND: Kind = Kind::Entry;
    const VERSION: u8 = 3;
}

impl StableFormat for Keys {
    const KIND: Kind = Kind::Keys;
    const VERSION: u8 = 3;
}

impl StableFormat for EncryptionHeader {
    const KIND: Kind = Kind::Encrypted;
    const VERSION: u8 = 3;
}

/// An encrypted log record. As in version 1, the `durable` field comes first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) durable: u64,
    /// The number of the key that encrypted the entry.
    pub(crate) key: u64,
    /// A nonce, the encrypted postcard encoding of [`Content`], and its tag.
    pub(crate) content: Bytes,
}

pub(crate) type Content = (v1::Position, v2::Payload);

/// The header of an encrypted file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncryptionHeader {
    /// The number of the key that encrypted the file.
    pub(crate) key: u64,
    /// Binds the encrypted blocks to this file.
    pub(crate) id: [u8; 12],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keys {
    pub(crate) sequence: u64,
    pub(crate) current: Key,
    pub(crate) former: PreviousKey,
}

/// How the files written before the current key are encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PreviousKey {
    /// No file from before the current key remains.
    Gone,
    Clear,
    Key(Key),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) number: u64,
    /// Creation time, in Unix seconds.
    pub(crate) made_seconds: u64,
    pub(crate) secret: [u8; 32],
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Key({})", self.number)
    }
}
