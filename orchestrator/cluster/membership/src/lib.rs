//! A machine's cluster membership: identity, bootstrap, join, promotion to voter (control-plane machine) and quorum
//! recovery.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod address_verification;
pub mod bootstrap;
pub mod clone_guard;
mod forgotten;
pub mod fsync_latency;
pub mod identity;
pub mod join_client;
pub mod join_server;
pub mod learner;
mod member_poll;
pub mod netboot;
pub mod node_name;
mod promotion;
pub mod quorum_recovery;
pub mod recovered_volumes;
pub mod startup;
