//! Who may take how much of a server: connections and memory, fairly shared.
//!
//! ```text
//!  a connection ──► Strangers: by address; one more displaces the oldest of whoever has the most
//!                      │ proves who it is
//!                      ▼
//!                   Shares: by name; one more than allowed is refused
//! ```
//!
//! Strangers cannot be told from members before they have spoken, so they are never refused: a member that comes always gets its
//! chance to prove itself, however many hold on to theirs. Who is known is refused instead, as its older connections carry work.
//!
//! No clock, no sockets, no runtime: servers ask, and close what they are told to. How much is allowed is each server's to say.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod quota;
mod unauthenticated;

use std::net::{IpAddr, Ipv6Addr};

pub use quota::{Quota, QuotaPermit};
pub use unauthenticated::{ConnectionSlot, UnauthenticatedPool};

/// How much there is to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaLimits {
    /// By all together.
    pub all: usize,
    /// By each of them.
    pub each: usize,
}

/// The address by which a client counts: a host can take any address of its IPv6 network (RFC 4291, 2.5.4), so that is one.
#[must_use]
pub fn source(address: IpAddr) -> IpAddr {
    const HOST: u128 = (1 << 64) - 1;
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !HOST).into(),
        address @ IpAddr::V4(_) => address,
    }
}
