//! Connection handling: client identity, resource limits and other state that outlives a request.

mod activity;
pub(super) mod clients;
mod handshake_thread;
pub(super) mod identity;
pub(super) mod limits;
pub(super) mod listen;
mod socket;
