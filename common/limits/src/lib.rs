//! Capacity limits: their sizes on a machine ([`sizing`]), and the pools that share them between clients.
//!
//! ```text
//!  connection ──► UnauthenticatedPool: per address; a burst queues, and stalled connections are evicted
//!                    │ authenticates
//!                    ▼
//!                 Quota and ConnectionPool: per identity; anything above its share is rejected
//! ```
//!
//! New connections are never rejected, because a legitimate client is indistinguishable from an attacker until it
//! authenticates. Authenticated clients are rejected at their limit instead, because their older connections carry
//! work.
//!
//! The pools have no clock or I/O. Each server closes its evicted connections.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod limit;
mod machine_size;
mod pool;
mod quota;
pub mod sizing;

use std::net::{IpAddr, Ipv6Addr};

pub use limit::{Limit, LimitReached};
pub use machine_size::MachineSize;
pub use pool::{ConnectionPool, ConnectionSlot, UnauthenticatedPool};
pub use quota::{Quota, QuotaPermit};

/// The total and per-client limits of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaLimits {
    /// The total limit.
    pub all: usize,
    /// The limit per client.
    pub each: usize,
}

/// Returns the address that identifies a client for per-client limits. An IPv6 /64 counts as one client, because a host
/// can use any address in it (RFC 4291, 2.5.4).
#[must_use]
pub fn source(address: IpAddr) -> IpAddr {
    const HOST: u128 = (1 << 64) - 1;
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !HOST).into(),
        address @ IpAddr::V4(_) => address,
    }
}
