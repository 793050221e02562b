//! Peer discovery, mutual TLS authentication and transport between machines (the counterpart of etcd's peer transport).
//!
//! ```text
//!  multicast announcements, authenticated with the token ─────────┐
//!  configured addresses, gossip, addresses from the last run ─────┴─► address book
//!                                                                      │
//!  TCP 6444, TLS 1.3, both sides present their identity key            ▼
//!   ├─ podium-meet/1    mutual token proof, hellos, bootstrap proposals
//!   ├─ podium-store/1   members only, by pinned key: the store's Transport
//!   ├─ podium-node/1    nodes only: messages between a node and a voter
//!   ├─ podium-trunk/1   nodes only: a worker's node sessions and heartbeats, multiplexed
//!   ├─ podium-streams/1 nodes only: one pod stream per connection
//!   └─ podium-beat/1    nodes only: heartbeats
//!
//!  TCP 6445, podium-setup/1: maintenance mode, and repair sessions between an admin key and a node
//! ```
//!
//! - An identity is a raw public key (RFC 7250), so there are no certificate dates or names that could be wrong. The
//!   Raft membership identifies members. Unknown peers are authenticated by the token.
//! - The token is never sent. Both ends of a `podium-meet/1` session prove it with a MAC over the TLS exporter value
//!   (RFC 8446, 7.5) and both keys, which defeats a relay.
//! - Machines of one cluster also authenticate by key, so the token can be changed one machine at a time. A discovery
//!   session does not imply permission to join.
//! - A machine with the voter token bootstraps only with, and joins only through, machines that prove it too.
//! - Addresses from any source are hints. A connection is trusted only after the remote key is verified.
//! - All peer input has size and time limits, and the number of unauthenticated connections is bounded.
//!
//! Bootstrap decisions (`podium_bootstrap`), the disk and the store are outside this crate.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod address_book;
mod announce;
pub mod clone_probe;
mod dialer;
mod discover;
pub mod expulsion;
pub mod frame;
#[doc(hidden)]
pub mod fuzz;
mod handshake;
mod identity;
mod join_credential;
mod large_cluster;
mod listen;
pub mod maintenance;
pub mod operator;
mod peers;
mod pinned_keys;
mod reach;
pub mod repair;
mod store_transport;
mod timeouts;
mod tls;
mod token_proof;
mod warnings;

pub use dialer::Dialer;
pub use identity::{IdentityError, NodeKey};
pub use join_credential::{JoinCredential, JoinToken, JoiningMachine};
pub use large_cluster::LargeCluster;
pub use listen::bind;
pub use peers::{Config, Peers, Refusal, Services, StartError};
pub use pinned_keys::PinnedKeys;
pub use reach::ReachError;
pub use timeouts::PeerTimeouts;
pub use tls::{Protocol, Session};

/// The peer port: TCP for sessions and UDP for announcements.
pub const PORT: u16 = 6444;
