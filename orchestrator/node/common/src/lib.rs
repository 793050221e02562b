//! Helpers shared by the node daemon's libraries.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod atomic_file;
pub mod events;
pub mod http_client;
pub mod init_client;
pub mod peer_session;
pub mod quarantine;
pub mod readiness;
