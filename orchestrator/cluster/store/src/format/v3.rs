//! The frozen shapes of version 3, for feature level 3: files that are encrypted ([`crate::encryption`]). The rules of [`super::v1`] hold
//! here too. None of them is ever on a wire.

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

/// As in version 1, `durable` comes first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) durable: u64,
    /// The number of the key.
    pub(crate) key: u64,
    /// A nonce, [`Content`] in postcard and encrypted, and its tag.
    pub(crate) content: Bytes,
}

pub(crate) type Content = (v1::Position, v2::Payload);

/// The beginning of a file whose rest is encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncryptionHeader {
    /// The number of the key.
    pub(crate) key: u64,
    /// Binds its pieces to this file.
    pub(crate) id: [u8; 12],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keys {
    pub(crate) sequence: u64,
    pub(crate) current: Key,
    pub(crate) former: PreviousKey,
}

/// How files may be written that are older than the current key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PreviousKey {
    /// There are none.
    Gone,
    Clear,
    Key(Key),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(crate) number: u64,
    /// Since 1970.
    pub(crate) made_seconds: u64,
    pub(crate) secret: [u8; 32],
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Key({})", self.number)
    }
}
