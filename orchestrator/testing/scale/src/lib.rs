//! The production control plane with hollow (simulated) nodes, for scale tests (the counterpart of Kubemark).
//!
//! `main.rs` connects thousands of nodes over the network and measures the cost. `tests/cost.rs` counts the operations per pod.
//! `examples/hollow.rs` serves real clients. Node-side networking is not included, and correctness is tested by the simulator.

pub mod client;
pub mod control_plane;
pub mod hollow;
pub mod leader;
pub mod usage;
pub mod workload;
