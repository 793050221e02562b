//! Draws the packets of addresses to this machine, which does not have them.
//!
//! - [`layer2`]: the kernel answers ARP and NDP for them, and neighbours are told when it begins to.
//! - [`bgp`]: routers are told a route for each.
//! - [`quorum_contact`]: how far a node that hears too few voters may believe that an address is still its own.
//!
//! Deliberately elsewhere: which addresses those are (the leader's `podium_controllers::load_balancer`), and what becomes of their packets
//! (`podium-dataplane`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod bgp;
pub mod layer2;
pub mod quorum_contact;
