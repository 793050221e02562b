//! The shipped control plane without its machine, and hollow nodes: what it hears and sees of machines that run pods.
//!
//! The program (`main.rs`) puts thousands of them on it, over the wire, and measures what they cost it. `tests/cost.rs` counts, with a
//! few and without a clock, what it does for one pod. `examples/hollow.rs` serves it to real clients.
//!
//! Deliberately elsewhere: what follows the store on a node (services, names, routes), and whether all of it is right, which is the
//! simulator's question.

pub mod client;
pub mod control_plane;
pub mod hollow;
pub mod leader;
pub mod usage;
pub mod workload;
