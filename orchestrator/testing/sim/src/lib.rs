//! Deterministic whole-cluster simulator: one process, one seed, virtual time.
//!
//! Production code runs on a simulated runtime, disk and network while every [`fault::Fault`] is injected. The [`consistency`] checker
//! verifies safety after each step. Finally all faults stop, and the cluster must converge.
//! ```text
//!   run ── nemesis ──► disk · network · clocks        (injected faults)
//!    │                      ▲
//!    ├──── cluster ── product code ── runtime ── executor (one thread, one seed)
//!    │                      ▲
//!    └──── workload ────────┴──► consistency           (checks every observation)
//! ```

mod agent;
mod api_client;
mod bootstrap;
pub mod cluster;
pub mod consistency;
mod convergence;
mod csi_drivers;
pub mod disk;
pub mod executor;
pub mod failover;
pub mod fault;
mod heartbeat;
pub mod invariants;
mod leader;
pub mod log;
pub mod nemesis;
pub mod network;
mod node_watch;
pub mod planted_bugs;
mod recovery;
mod rollback;
pub mod run;
pub mod runtime;
mod service_tables;
mod upgrade;
pub mod users;
mod versions;
mod voters;
pub mod workload;

pub use planted_bugs::PlantedBugs;
pub use run::{ENCRYPTED_SEEDS, Options, Report, USUAL_STEPS, USUAL_TIME, run};
