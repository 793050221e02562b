//! Encoding and decoding of messages between store members.

use bytes::Bytes;

use crate::epoch_fence::era;
use crate::format::convert::WrittenCommand;
use crate::format::{self, FormatError, Frame, HEAD_BYTES, Kind, StableFormat, v1, v2};
use crate::member::FeatureLevel;
use crate::state::Command;
use crate::transport::{Message, MessageKind};

impl Message {
    /// Wraps received bytes. Checks only the kind; the checksum is verified when the message is handled. Returns `None`
    /// for an unknown message.
    #[must_use]
    pub fn from_bytes(bytes: Bytes) -> Option<Self> {
        let kind = match Kind::from_byte(*bytes.get(HEAD_BYTES)?)? {
            Kind::AppendRequest => MessageKind::Append,
            Kind::VoteRequest => MessageKind::Vote,
            Kind::SnapshotPart => MessageKind::Snapshot,
            Kind::ReadIndexRequest => MessageKind::ReadIndex,
            Kind::ForwardRequest => MessageKind::Forward,
            Kind::TransferRequest => MessageKind::Transfer,
            Kind::Reply => MessageKind::Reply,
            Kind::Segment
            | Kind::Entry
            | Kind::Truncate
            | Kind::Reset
            | Kind::Committed
            | Kind::Vote
            | Kind::Damage
            | Kind::Keys
            | Kind::StateHashes
            | Kind::Encrypted
            | Kind::SnapshotHead
            | Kind::SnapshotRecords
            | Kind::SnapshotOutcomes
            | Kind::SnapshotEnd => return None,
        };
        Some(Self { kind, bytes })
    }

    /// Builds the reply that rejects a Raft message from a sender that is not a member. If the sender has missed a
    /// quorum recovery, the reply carries the current term, which makes the sender stop.
    #[must_use]
    pub fn reject_non_member(&self, term: u64) -> Self {
        let theirs = match self.kind {
            MessageKind::Vote => self.decode::<v1::VoteRequest>().ok().map(|request| request.vote),
            MessageKind::Append => self.decode_append().ok().map(|request| request.vote),
            _ => None,
        };
        Self::reply(&match theirs {
            Some(vote) if era(vote.term) < era(term) => {
                v1::Reply::HigherVote(v1::Ballot { term, voted_for: 0, committed: false })
            }
            Some(_) | None => v1::Reply::Failed("the sender is not a member".to_owned()),
        })
    }

    pub(crate) fn encode<T: StableFormat>(kind: MessageKind, value: &T) -> Self {
        Self { kind, bytes: Bytes::from(format::to_vec(value)) }
    }

    pub(crate) fn reply(reply: &v1::Reply) -> Self {
        Self::encode(MessageKind::Reply, reply)
    }

    /// Encodes an AppendEntries request, in format version 1 if possible, because older members can read no other.
    pub(crate) fn append(request: v2::AppendRequest) -> Self {
        if request.entries.iter().any(|(_, payload)| matches!(payload, v2::Payload::Limited(_))) {
            return Self::encode(MessageKind::Append, &request);
        }
        let v2::AppendRequest { vote, previous, entries, commit } = request;
        let known = |(at, payload)| match payload {
            v2::Payload::First(payload) => Some((at, payload)),
            v2::Payload::Limited(_) => None,
        };
        let entries = entries.into_iter().filter_map(known).collect();
        Self::encode(MessageKind::Append, &v1::AppendRequest { vote, previous, entries, commit })
    }

    pub(crate) fn decode_append(&self) -> Result<v2::AppendRequest, FormatError> {
        if self.is::<v2::AppendRequest>() {
            return self.decode();
        }
        let v1::AppendRequest { vote, previous, entries, commit } = self.decode()?;
        let entries = entries.into_iter().map(|(at, payload)| (at, v2::Payload::First(payload)));
        Ok(v2::AppendRequest { vote, previous, entries: entries.collect(), commit })
    }

    /// Like [`Message::append`], for a command forwarded to the leader.
    pub(crate) fn forward(command: &Command) -> Self {
        match WrittenCommand::from(command) {
            WrittenCommand::First(command) => {
                Self::encode(MessageKind::Forward, &v1::ForwardRequest { command })
            }
            WrittenCommand::Limited(limited) => {
                Self::encode(MessageKind::Forward, &v2::ForwardRequest { limited })
            }
        }
    }

    pub(crate) fn decode_forward(&self) -> Result<Command, FormatError> {
        if self.is::<v2::ForwardRequest>() {
            return Ok(self.decode::<v2::ForwardRequest>()?.limited.into());
        }
        Ok(self.decode::<v1::ForwardRequest>()?.command.into())
    }

    /// Returns the lowest feature level (store format version) that can decode this message.
    pub(crate) fn level(&self) -> FeatureLevel {
        match self.is::<v2::AppendRequest>() || self.is::<v2::ForwardRequest>() {
            true => FeatureLevel::BYTE_LIMIT,
            false => FeatureLevel::FIRST,
        }
    }

    /// Whether the header names this type. Does not verify the checksum.
    pub(crate) fn is<T: StableFormat>(&self) -> bool {
        self.bytes.get(HEAD_BYTES..HEAD_BYTES + 2) == Some(&[T::KIND as u8, T::VERSION])
    }

    pub(crate) fn decode<T: StableFormat>(&self) -> Result<T, FormatError> {
        let frame = Frame::read(&self.bytes)?;
        if frame.length != self.bytes.len() {
            return Err(FormatError::Corrupt);
        }
        frame.decode()
    }
}
