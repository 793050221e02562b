//! Transport abstraction for Raft messages between members.
//!
//! The store encodes and decodes messages; a transport only carries bytes. It may drop, delay, duplicate or reorder
//! messages, because each is self-contained. It must not alter them and must authenticate the sender, because votes are
//! counted by sender.
//!
//! The receiving side passes each message to [`crate::Store::serve`] and returns the reply.

use std::fmt;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::member::MemberId;

/// The message type. Transports may separate kinds so that snapshots do not delay heartbeats, and the simulator may
/// drop a single kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MessageKind {
    /// AppendEntries from a leader. Empty for a heartbeat.
    Append,
    /// A vote or pre-vote request.
    Vote,
    /// A snapshot chunk from a leader.
    Snapshot,
    /// A request for the leader's read index, for a linearizable read.
    ReadIndex,
    /// A transaction or internal command forwarded to the leader.
    Forward,
    /// A leadership transfer request.
    Transfer,
    /// The reply to any request.
    Reply,
}

/// An encoded, checksummed message and its kind.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    pub kind: MessageKind,
    /// The whole encoded message, including the kind; see [`Message::from_bytes`].
    pub bytes: Bytes,
}

impl fmt::Debug for Message {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} ({} B)", self.kind, self.bytes.len())
    }
}

/// A transport error. The message may or may not have been delivered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The member is currently unreachable. Back off before retrying.
    #[error("{to} cannot be reached: {reason}")]
    Unreachable { to: MemberId, reason: String },
    /// The connection broke while the message was in flight.
    #[error("the connection to {to} broke: {reason}")]
    Broken { to: MemberId, reason: String },
}

/// Carries a message to a member and its reply back.
pub trait Transport: Send + Sync + fmt::Debug + 'static {
    /// Sends one message and waits for the reply. The store applies its own timeout by dropping the future.
    fn call(
        &self,
        to: MemberId,
        message: Message,
    ) -> BoxFuture<'static, Result<Message, TransportError>>;
}

/// A transport for a single-member store. Every call fails as unreachable.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoTransport;

impl Transport for NoTransport {
    fn call(
        &self,
        to: MemberId,
        _message: Message,
    ) -> BoxFuture<'static, Result<Message, TransportError>> {
        Box::pin(async move {
            Err(TransportError::Unreachable { to, reason: "this member has no peers".into() })
        })
    }
}
