//! Outbound access of a local cluster. Every server is a stand-in on loopback.

mod long;
mod servers;
