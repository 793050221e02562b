//! The cluster's name server: every node answers its own pods.
//!
//! ```text
//!  pod ──► server ──► names ──┬─ a name of the cluster ──► zone      at once, from memory
//!                             └─ any other ─────────────► forward ──┬─ its cache, at once
//!                                                                   └─ a stub domain's servers, or the machine's own
//! ```
//!
//! [`Zone`] is a pure view of Services and their endpoints, kept by the node from its watch; a change replaces one service's
//! records and nothing else. No question leaves the node for a name of the cluster, so names work while the API does not.
//!
//! The names follow the Kubernetes DNS-based service discovery specification, version 1.1.0; messages are read and written by
//! hickory-dns. Its server and its resolver are not used: the one makes a task of each question, and the other does not tell which
//! upstream is dead.
//!
//! Deliberately elsewhere: the address that is served and keeping its packets out of conntrack (`podium-dataplane`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod forward;
mod resolver;
mod server;
mod stats;
mod tcp;
mod wire;
mod zone;

pub use forward::Upstreams;
pub use resolver::DnsResolver;
pub use server::{Server, ServerError};
pub use stats::{DnsStats, Outcome, Source, Upstream};
pub use zone::{Backend, Port, Service, ServiceKind, Zone};
