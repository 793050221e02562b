//! Support library for the end-to-end tests (`tests/vm`) and the extended suites (`podium-e2e`).
//!
//! Both run the shipped image in clusters provisioned by `podium-local-cluster`.

pub mod client_compat;
pub mod docs;
pub mod linearizability;
pub mod postgres;
pub mod register_clients;
pub mod scenario;
pub mod service_probe;
pub mod state_partition;
pub mod suite;
pub mod terminal;
pub mod tools;
pub mod versions;
