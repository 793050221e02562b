//! The node's part of the built-in drivers: it carries out its Allotments, says what room it has, and opens volumes for the agent.
//!
//! ```text
//!   Allotments of this node ──► keeper ──► files and folders ◄── local, nfs ◄── the agent
//!            ▲ status             │
//!            └────────────────────┴──► Machine.status.room
//! ```
//!
//! Volumes with copies on several nodes have records and loops of their own: [`replicated`].
//!
//! Deliberately elsewhere: what is to be made for whom (`podium_controllers::volume_drivers`), and how (`podium_disks`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod allotment_reconciler;
mod capacity;
mod local;
mod nfs;
pub mod pvc_client;
mod replicated;

use std::path::Path;

use podium_agent::DriverError;
use podium_disks::DiskError;
use podium_init::protocol::{Client, Request, SOCKET};

pub use allotment_reconciler::AllotmentReconciler;
pub use local::LocalDriver;
pub use nfs::NfsDriver;
pub use replicated::{Reachability, ReplicatedDriver, Replicator};

/// The files of volumes on STATE, and the mounts of all.
pub const FOLDER: &str = "/var/lib/podium/volumes";

/// Lets pods write again whose volume was being copied when the node before this one was killed. It waits for nothing, not even for the store.
pub fn thaw() {
    if let Err(error) = podium_disks::thaw_all(Path::new(FOLDER)) {
        tracing::error!("a volume may still be frozen: {}", told(error));
    }
}

/// Has PID 1 load a module that the kernel has not yet.
fn need_module(name: &str) -> Result<(), DriverError> {
    // The folder is there while the module still starts.
    let state = std::fs::read_to_string(Path::new("/sys/module").join(name).join("initstate"));
    if state.is_ok_and(|state| state.trim_end() == "live") {
        return Ok(());
    }
    let request = Request::LoadModule(name.to_owned());
    let loaded = Client::connect(SOCKET).and_then(|mut init| init.call(&request));
    loaded.map(drop).map_err(|error| DriverError(format!("{:#}", anyhow::Error::from(error))))
}

/// With its causes, for people.
fn told(error: DiskError) -> DriverError {
    DriverError(format!("{:#}", anyhow::Error::from(error)))
}
