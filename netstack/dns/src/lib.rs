//! The cluster DNS server, the counterpart of CoreDNS with NodeLocal DNSCache. Every node serves its own pods.
//!
//! ```text
//!  pod ──► server ──► resolver ──┬─ cluster name ───► zone (in memory)
//!                                └─ external name ──► forward ──┬─ cache
//!                                                               └─ a stub domain's servers, or the machine's nameservers
//! ```
//!
//! [`Zone`] is a pure view of Services and endpoints, which the node updates one Service at a time from its watch.
//! Cluster names resolve locally, even while the API is unavailable.
//!
//! Records follow the Kubernetes DNS-based service discovery specification 1.1.0. hickory-dns encodes and decodes
//! messages. Its server is not used because it spawns a task per query, nor its resolver because it does not report
//! which upstream is down.
//!
//! `podium-dataplane` assigns the DNS address and exempts it from conntrack.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod forward;
pub mod process;
mod resolver;
mod server;
mod stats;
mod tcp;
mod udp;
mod wire;
mod zone;

pub use forward::Upstreams;
pub use resolver::DnsResolver;
pub use server::{Server, ServerError};
pub use stats::{DnsStats, Outcome, Source, Upstream};
pub use zone::{Backend, CustomNames, Membership, Port, Service, ServiceKind, Zone};
