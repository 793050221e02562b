//! The extended suites: end-to-end tests that take too long for `make test` and `make test-full`.
//!
//! Each module except [`parameters`] is a suite. `make suite ONLY=NAME` runs one, and `make test-release` runs all of
//! them. A suite's name is its module's, with hyphens.

mod arm64;
mod autoscaling;
mod bare_metal;
mod boot_assessment;
mod clients;
mod dashboard;
mod diagnostics;
mod docs;
mod extensions;
mod failed_upgrades;
mod isolation;
mod libvirt;
mod life;
mod node_replacement;
mod operations;
mod operators;
mod parameters;
mod planned_work;
mod release_upgrade;
mod replicated_volumes;
mod rolling_upgrade;
mod shapes;
mod stack;
mod traffic;
mod tutorials;
mod upgrade_power_loss;
mod volume_failover;
mod volume_snapshots;
mod volumes;
