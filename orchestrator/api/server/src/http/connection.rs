//! Who is on the other end, and how much of the server they may take: all that lasts longer than a request.

mod activity;
mod aside;
pub(super) mod clients;
pub(super) mod identity;
pub(super) mod limits;
pub(super) mod listen;
mod socket;
