//! Connection and memory limits that keep one client from exhausting a server. The API, peer, DNS and gateway servers use them.
//!
//! ```text
//!  connection ──► UnauthenticatedPool: per address; a new one evicts the oldest of the address with the most
//!                    │ authenticates
//!                    ▼
//!                 Quota: per identity; anything above the limit is rejected
//! ```
//!
//! New connections are never rejected, because a legitimate client is indistinguishable from an attacker until it authenticates.
//! Authenticated clients are rejected at their limit instead, because their older connections carry work.
//!
//! The crate has no clock or I/O. Each server sets its own limits and closes evicted connections.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod quota;
mod unauthenticated;

use std::net::{IpAddr, Ipv6Addr};

pub use quota::{Quota, QuotaPermit};
pub use unauthenticated::{ConnectionSlot, UnauthenticatedPool};

/// The total and per-client limits of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaLimits {
    /// The total limit.
    pub all: usize,
    /// The limit per client.
    pub each: usize,
}

/// Returns the address that identifies a client for per-client limits. An IPv6 /64 counts as one client, because a host can use any address
/// in it (RFC 4291, 2.5.4).
#[must_use]
pub fn source(address: IpAddr) -> IpAddr {
    const HOST: u128 = (1 << 64) - 1;
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !HOST).into(),
        address @ IpAddr::V4(_) => address,
    }
}
