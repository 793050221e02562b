//! The local cluster provisioner behind `podium up` and the end-to-end tests.
//!
//! [`Cluster`] owns everything it starts (the switch, the registry, one QEMU per machine) and stops all of it when it
//! is dropped or its process dies. QEMU needs no root, bridge or KVM: [`accelerator`] detects what works. The
//! [`native`] provider runs machines in namespaces instead, and needs root.
//!
//! Invariant: every host port that a local cluster opens is on 127.0.0.1.

pub mod accelerator;
pub mod boot;
pub mod cluster;
pub mod console;
pub mod debian;
pub mod disk;
pub mod fault;
pub mod host_mount;
pub mod layout;
pub mod links;
pub mod locations;
#[cfg(target_os = "linux")]
pub mod native;
#[cfg(target_os = "linux")]
pub mod process;
mod provider;
pub mod qmp;
pub mod registry;
pub mod snapshot;
pub mod topology;
#[cfg(not(target_os = "linux"))]
mod unsupported;
pub mod vm;
pub mod write_cache;
pub mod write_log;

pub use cluster::{Cluster, ClusterOptions};
pub use podium_switch::Capture;
pub use provider::Provider;
pub use snapshot::Snapshot;
#[cfg(not(target_os = "linux"))]
pub use unsupported::{native, process};
