//! As much of BGP-4 (RFC 4271) as it takes to tell a router where addresses are: with numbers of four bytes (RFC 6793), IPv6 (RFC 4760)
//! and communities (RFC 1997).
//!
//! A session carries the family that it runs on, and its own end is the next hop. It is always opened from here, and what the router
//! tells is passed over: nothing that comes from it changes this machine.
//!
//! [`Session`] decides, from bytes and time; [`speak`] is its socket.

mod message;
mod session;
mod socket;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use session::{CloseReason, Session};
pub use socket::speak;

/// A router, and what this machine is to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Where it listens.
    pub address: SocketAddr,
    /// The number of its autonomous system.
    pub asn: u32,
    /// That of this machine.
    pub local_asn: u32,
    /// What this machine is called among speakers.
    pub id: Ipv4Addr,
    /// The longest silence that ends no session, unless the router wants less. At least 3.
    pub hold_seconds: u16,
}

/// What is told with an address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathAttributes {
    /// At most some dozens.
    pub communities: Vec<u32>,
    /// The router shall take it only if no other machine tells one that is not.
    pub last_resort: bool,
}

/// The addresses that are here, of both families.
pub type Routes = BTreeMap<IpAddr, PathAttributes>;
