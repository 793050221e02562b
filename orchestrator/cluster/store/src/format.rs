//! On-disk and wire format of the store. Every record and message is one frame.
//!
//! ```text
//!   u32 length of the bytes after the checksum │ u32 CRC-32C of the length and those bytes
//!   u8 kind │ u8 version │ payload: postcard encoding of the type for (kind, version)
//! ```
//!
//! All integers are little-endian. Postcard is not self-describing, so a released type never changes. A new layout is a
//! new version, written only once the cluster's feature level (the newest format that all members have announced)
//! allows it. `tests/golden` holds bytes of every version, which must always decode.
//!
//! Invariant: only the types in [`v1`], [`v2`], [`v3`] and [`history`] are serialised, never openraft's types or the
//! crate's working types.

pub(crate) mod convert;
#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod history;
pub(crate) mod v1;
pub(crate) mod v2;
pub(crate) mod v3;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Size of a frame's header: length and checksum.
pub(crate) const HEAD_BYTES: usize = 8;
/// Maximum frame size, larger than any transaction or replication batch.
pub(crate) const FRAME_LIMIT_BYTES: usize = 64 * 1024 * 1024;

/// Frame type. The values are persisted and must never change meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Segment = 1,
    Entry = 2,
    Truncate = 3,
    Reset = 4,
    Committed = 5,
    Vote = 16,
    Damage = 17,
    Keys = 18,
    StateHashes = 19,
    SnapshotHead = 32,
    SnapshotRecords = 33,
    SnapshotOutcomes = 34,
    SnapshotEnd = 35,
    Encrypted = 36,
    AppendRequest = 64,
    VoteRequest = 65,
    SnapshotPart = 66,
    ReadIndexRequest = 67,
    ForwardRequest = 68,
    TransferRequest = 69,
    Reply = 80,
}

impl Kind {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Segment,
            2 => Self::Entry,
            3 => Self::Truncate,
            4 => Self::Reset,
            5 => Self::Committed,
            16 => Self::Vote,
            17 => Self::Damage,
            18 => Self::Keys,
            19 => Self::StateHashes,
            32 => Self::SnapshotHead,
            33 => Self::SnapshotRecords,
            34 => Self::SnapshotOutcomes,
            35 => Self::SnapshotEnd,
            36 => Self::Encrypted,
            64 => Self::AppendRequest,
            65 => Self::VoteRequest,
            66 => Self::SnapshotPart,
            67 => Self::ReadIndexRequest,
            68 => Self::ForwardRequest,
            69 => Self::TransferRequest,
            80 => Self::Reply,
            _ => return None,
        })
    }
}

/// A type whose encoding is fixed, and is identified by a frame kind and version.
pub(crate) trait StableFormat: Serialize + DeserializeOwned {
    const KIND: Kind;
    const VERSION: u8;
}

/// A frame decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FormatError {
    /// The length is zero, which indicates unwritten space.
    #[error("found unwritten space instead of a frame")]
    Blank,
    #[error("the frame is truncated")]
    Short,
    /// The checksum or the length is wrong.
    #[error("checksum mismatch")]
    Corrupt,
    /// The checksum is valid, but the kind or version is unknown.
    #[error("unsupported record kind {kind}, version {version}")]
    Unknown { kind: u8, version: u8 },
    /// The checksum is valid, but the payload does not match its kind and version.
    #[error("cannot decode a store record of kind {kind}, version {version}")]
    Malformed { kind: u8, version: u8 },
}

/// A frame with a verified checksum, not yet decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) version: u8,
    pub(crate) payload: &'a [u8],
    /// Total frame size in bytes.
    pub(crate) length: usize,
}

impl<'a> Frame<'a> {
    /// Reads and verifies the frame at the start of `bytes`.
    pub(crate) fn read(bytes: &'a [u8]) -> Result<Self, FormatError> {
        let (head, rest) = bytes.split_at_checked(HEAD_BYTES).ok_or_else(|| short(bytes))?;
        let (length, checksum) = head.split_at(4);
        let body_bytes = little(length) as usize;
        if body_bytes == 0 {
            return Err(if little(checksum) == 0 {
                FormatError::Blank
            } else {
                FormatError::Corrupt
            });
        }
        if !(2..=FRAME_LIMIT_BYTES).contains(&body_bytes) {
            return Err(FormatError::Corrupt);
        }
        let body = rest.get(..body_bytes).ok_or(FormatError::Short)?;
        if crc32c::crc32c_append(crc32c::crc32c(length), body) != little(checksum) {
            return Err(FormatError::Corrupt);
        }
        let (tags, payload) = body.split_at(2);
        Ok(Self { kind: tags[0], version: tags[1], payload, length: HEAD_BYTES + body_bytes })
    }

    pub(crate) fn is<T: StableFormat>(&self) -> bool {
        self.kind == T::KIND as u8 && self.version == T::VERSION
    }

    /// Decodes the payload of a frame for which [`Frame::is`] has confirmed this type.
    pub(crate) fn decode<T: StableFormat>(&self) -> Result<T, FormatError> {
        let (kind, version) = (self.kind, self.version);
        if !self.is::<T>() {
            return Err(FormatError::Unknown { kind, version });
        }
        let malformed = FormatError::Malformed { kind, version };
        match postcard::take_from_bytes(self.payload) {
            Ok((value, [])) => Ok(value),
            Ok(_) | Err(_) => Err(malformed),
        }
    }
}

fn short(bytes: &[u8]) -> FormatError {
    if bytes.iter().all(|byte| *byte == 0) { FormatError::Blank } else { FormatError::Short }
}

fn little(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

/// Encodes a value as a frame and appends it to `out`.
pub(crate) fn write<T: StableFormat>(value: &T, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; HEAD_BYTES]);
    out.extend_from_slice(&[T::KIND as u8, T::VERSION]);
    // `to_extend` would copy byte by byte.
    postcard::to_io(value, &mut *out).expect("writing to memory does not fail");
    let body = out.len() - start - HEAD_BYTES;
    let length = u32::try_from(body).expect("a frame is far below 4 GiB").to_le_bytes();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&length), &out[start + HEAD_BYTES..]);
    out[start..start + 4].copy_from_slice(&length);
    out[start + 4..start + HEAD_BYTES].copy_from_slice(&checksum.to_le_bytes());
}

/// Encodes a value as a single frame.
pub(crate) fn to_vec<T: StableFormat>(value: &T) -> Vec<u8> {
    let mut out = Vec::new();
    write(value, &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::v1::{Position, Vote};

    fn vote() -> Vote {
        Vote { member: 7, sequence: 300, term: 4, voted_for: 9, committed: true }
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let bytes = to_vec(&vote());
        assert_eq!(Frame::read(&bytes).unwrap().decode::<Vote>().unwrap(), vote());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Frame::read(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn every_truncation_is_detected() {
        let bytes = to_vec(&vote());
        for length in 0..bytes.len() {
            assert!(Frame::read(&bytes[..length]).is_err(), "cut at {length}");
        }
        assert_eq!(Frame::read(&[0; 3]), Err(FormatError::Blank));
        assert_eq!(Frame::read(&[0; 30]), Err(FormatError::Blank));
    }

    #[test]
    fn frame_of_a_different_kind_is_not_decoded() {
        #[derive(serde::Serialize, serde::Deserialize, Debug)]
        struct NewerFormat(Position);
        impl super::StableFormat for NewerFormat {
            const KIND: super::Kind = super::Kind::Vote;
            const VERSION: u8 = 9;
        }
        let bytes = to_vec(&NewerFormat(Position { term: 1, index: 2 }));
        let error = Frame::read(&bytes).unwrap().decode::<Vote>().unwrap_err();
        assert_eq!(error, FormatError::Unknown { kind: 16, version: 9 });
    }

    #[test]
    fn store_files_format_matches_its_fixtures() {
        podium_formats::Format::new("store-files", crate::FeatureLevel::SUPPORTED.0)
            .postcard::<v1::Segment>("segment-1")
            .postcard::<v1::Entry>("entry-1")
            .postcard::<v1::Truncate>("truncate-1")
            .postcard::<v1::Reset>("reset-1")
            .postcard::<v1::Committed>("committed-1")
            .postcard::<v1::Vote>("vote-1")
            .postcard::<v1::Damage>("damage-1")
            .postcard::<v1::SnapshotHead>("snapshot-head-1")
            .postcard::<v1::SnapshotRecords>("snapshot-records-1")
            .postcard::<v1::SnapshotOutcomes>("snapshot-outcomes-1")
            .postcard::<v1::SnapshotEnd>("snapshot-end-1")
            .postcard::<v2::Entry>("entry-2")
            .postcard::<v3::Entry>("entry-3")
            .postcard::<v3::Content>("content-3")
            .postcard::<v3::EncryptionHeader>("encrypted-3")
            .postcard::<v3::Keys>("keys-3")
            .check();
    }

    #[test]
    fn peer_store_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-store", 2)
            .postcard::<v1::AppendRequest>("append-request-1")
            .postcard::<v1::VoteRequest>("vote-request-1")
            .postcard::<v1::SnapshotPart>("snapshot-part-1")
            .postcard::<v1::ReadIndexRequest>("read-index-request-1")
            .postcard::<v1::ForwardRequest>("forward-request-1")
            .postcard::<v1::TransferRequest>("transfer-request-1")
            .postcard::<v1::Reply>("reply-1")
            .postcard::<v2::AppendRequest>("append-request-2")
            .postcard::<v2::ForwardRequest>("forward-request-2")
            .check();
    }
}
