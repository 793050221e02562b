//! What nodes and voters say to each other once they are one cluster, at both ends.
//!
//! ```text
//!  worker                        one connection to each voter                  voter
//!  Mirror ◄── worker::follow ◄─┐                                ┌── worker::serve ◄── Feeds ◄── store
//!  worker::Remote ── calls ────┼──────────── trunk ─────────────┼─► worker::serve ──► pipeline
//!  heartbeat::Heart ── beats ──┘                                └─► heartbeat::Board ──► the leader
//!
//!  Machines ──► directory ──► names: whose key is whose; crowd: whom to greet and where the others are
//! ```
//!
//! The node program runs both ends; `podium-scale` runs the voter's under thousands of hollow nodes.
//!
//! Invariant: on a voter nothing that one node says or is told takes a step for each of the others.
//!
//! Deliberately elsewhere: keys and TLS (`podium_peer`), what a worker is told (`podium_api::node_watch`), what beats mean
//! (`podium_controllers::node_health`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod endpoint_draining;
#[doc(hidden)]
pub mod golden;
pub mod heartbeat;
pub mod informer;
pub mod key_index;
pub mod large_cluster;
pub mod machine_directory;
pub mod mux;
pub mod transport;
pub mod voters;
pub mod worker;
