//! How machines find each other, prove who they are, and speak.
//!
//! ```text
//!  discover ── announcements (multicast, sealed with the token) ──┐
//!  listed addresses, gossip, addresses of the last run ───────────┴─► book: whom to try where
//!                                                                      │
//!  TCP 6444, TLS 1.3, both sides show their identity key               ▼
//!   ├─ podium-meet/1    token proven both ways, hellos, proposals ── meet ──► what the others say
//!   ├─ podium-store/1   members only, by pinned key ── link ──► the store's Transport
//!   ├─ podium-node/1    nodes only: what a node and a voter say to each other
//!   ├─ podium-trunk/1   nodes only: that and the beats of a worker, on one connection
//!   ├─ podium-streams/1 nodes only: one stream of a pod each
//!   └─ podium-beat/1    nodes only: that a node lives
//!
//!  TCP 6445, on a machine that is in no cluster: podium-setup/1, for whoever knows its fingerprint ── setup
//! ```
//!
//! - An identity is a key. TLS carries it raw (RFC 7250): there are no certificates, so no dates and no names that could be
//!   wrong. Who a member is stands in the store's membership, who a stranger is does not matter: the token does.
//! - The token is never sent. Both ends of a `podium-meet/1` session prove it by a MAC over what only this TLS session
//!   knows (RFC 8446, 7.5) and both keys, so that a relay in the middle proves nothing.
//! - Machines of one cluster meet by their keys too, so that its token can be changed on one after the other. To be met is not to be let in.
//! - A machine with the voters' token forms a cluster only with those that prove it too, and joins only through them.
//! - Addresses are hints, from wherever they come. A connection counts only after the key on the other end was seen.
//! - Everything that comes from another machine has a limit in size and in time, and strangers a limit in number.
//!
//! Deliberately elsewhere: what to say and what follows from what is heard (`podium_bootstrap`), the disk, the store.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod address_book;
mod announce;
mod dialer;
mod discover;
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
pub use peers::{Config, Peers, Services, StartError};
pub use pinned_keys::PinnedKeys;
pub use timeouts::PeerTimeouts;
pub use tls::{Protocol, Session};

/// Where machines speak to each other: TCP, and UDP for announcements.
pub const PORT: u16 = 6444;
