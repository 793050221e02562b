//! Controllers of nodes, voters and upgrades.

pub mod cluster_upgrade;
pub mod leader_lease;
pub mod node_health;
pub mod node_lease;
pub mod node_lifecycle;
pub mod reboot_cordon;
pub mod taint_eviction;
pub mod token_expiry;
pub mod voters;
