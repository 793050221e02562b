//! Support library for the end-to-end tests (`tests/vm`) and their tools (`podium-e2e`).
//!
//! Both run the shipped image in clusters provisioned by `podium-local-cluster`.

pub mod client_compat;
pub mod docs;
pub mod growth;
pub mod image_recipe;
pub mod linearizability;
pub mod postgres;
pub mod power_cuts;
pub mod register_clients;
pub mod releases;
pub mod scenario;
pub mod service_probe;
pub mod state_partition;
pub mod terminal;
pub mod timing;
pub mod tools;
pub mod tutorial_images;
pub mod versions;
