//! Serialization types of the store's format version 2, which adds transactions with a limit on the total size of all
//! records. They are written only when all members support them (feature level 2), and only for data that version 1
//! cannot represent. As in [`super::v1`], they must never change.

use serde::{Deserialize, Serialize};

use super::{Kind, StableFormat, v1};

impl StableFormat for Entry {
    const KIND: Kind = Kind::Entry;
    const VERSION: u8 = 2;
}

impl StableFormat for AppendRequest {
    const KIND: Kind = Kind::AppendRequest;
    const VERSION: u8 = 2;
}

impl StableFormat for ForwardRequest {
    const KIND: Kind = Kind::ForwardRequest;
    const VERSION: u8 = 2;
}

/// A `Transact` command with a byte limit, which is checked after its other guards.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SizeLimitedCommand {
    pub(crate) bytes: u64,
    pub(crate) command: v1::Command,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Payload {
    First(v1::Payload),
    Limited(SizeLimitedCommand),
}

/// A log record with a size-limited command. As in version 1, the `durable` field comes first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) durable: u64,
    pub(crate) position: v1::Position,
    pub(crate) limited: SizeLimitedCommand,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppendRequest {
    pub(crate) vote: v1::Ballot,
    pub(crate) previous: Option<v1::Position>,
    pub(crate) entries: Vec<(v1::Position, Payload)>,
    pub(crate) commit: Option<v1::Position>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardRequest {
    pub(crate) limited: SizeLimitedCommand,
}
