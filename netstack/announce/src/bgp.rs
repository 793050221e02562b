//! Announce-only BGP-4 speaker (RFC 4271), the counterpart of MetalLB's BGP mode. Supports 4-byte ASNs (RFC 6793), IPv6
//! (RFC 4760) and communities (RFC 1997).
//!
//! A session carries routes of its transport's IP family, with the local address as next hop. The node always initiates
//! the connection and ignores routes received from the router.
//!
//! [`Session`] is the I/O-free state machine; [`speak`] runs it on a socket.

mod message;
mod session;
mod socket;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use session::{CloseReason, Session};
pub use socket::advertise_to_router;

/// The configuration of one BGP peering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    pub address: SocketAddr,
    /// The router's autonomous system number.
    pub asn: u32,
    /// This node's autonomous system number.
    pub local_asn: u32,
    /// This node's BGP identifier (router ID).
    pub id: Ipv4Addr,
    /// The proposed hold time, at least 3 seconds. The router may negotiate a shorter one.
    pub hold_seconds: u16,
}

/// The attributes advertised with a route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathAttributes {
    /// BGP communities; at most a few dozen.
    pub communities: Vec<u32>,
    /// Lowers the route's preference, so that the router uses it only if no node advertises a normal route.
    pub last_resort: bool,
}

/// The addresses to advertise, of both IP families.
pub type Routes = BTreeMap<IpAddr, PathAttributes>;
