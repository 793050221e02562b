//! Who is on the other end, and how much of the server they may take: all that lasts longer than a request.

mod activity;
pub(super) mod clients;
mod handshake_thread;
pub(super) mod identity;
pub(super) mod limits;
pub(super) mod listen;
mod socket;
