//! Node side of the built-in volume drivers (the counterpart of CSI node plugins): provisions the storage that
//! Allotment objects request, reports capacity, and mounts volumes for the agent.
//!
//! ```text
//! this node's Allotments ──► reconciler ──► files and directories ◄── local, nfs ◄── agent
//! ```
//!
//! The reconciler writes Allotment statuses and `Machine.status.room`. Replicated volumes have their own objects and
//! reconcile loops: [`replicated`]. The module `shared` serves and mounts those that several nodes use.
//!
//! Provisioning decisions are in `podium_controllers::volumes::volume_drivers`, and disk operations are in
//! `podium_disks`.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod allotment_reconciler;
mod capacity;
mod local;
mod nfs;
pub mod pvc_client;
mod repair;
mod replicated;
mod shared;

use std::path::Path;

use podium_agent::DriverError;
use podium_disks::{DiskError, Disks, Layout, SNAPSHOT_MODULES};
use podium_init::native::is_native;
use podium_init::protocol::{Client, Request, SOCKET};

pub use allotment_reconciler::AllotmentReconciler;
pub use local::LocalDriver;
pub use nfs::NfsDriver;
pub use repair::RepairReporter;
pub use replicated::{
    Reachability, ReplicatedDriver, Replicator, mark_store_rolled_back, read_history,
};
pub use shared::{NodeSettings, SharedVolumes, release_shared_volumes};

/// The directory on the machine's persistent partition (STATE) that holds volume files, and the mount points of all
/// volumes.
pub const VOLUMES_DIR: &str = "/var/lib/podium/volumes";

/// Creates the handle for this machine's disks. A native machine has no device mapper, so its snapshots are copied
/// while writes wait.
#[must_use]
pub fn open_disks(layout: Layout) -> Disks {
    let disks = Disks::new(layout);
    if is_native() {
        return disks;
    }
    disks.with_copy_on_write(|| {
        SNAPSHOT_MODULES
            .into_iter()
            .try_for_each(ensure_module)
            .map_err(|error| std::io::Error::other(error.message))
    })
}

/// Unfreezes the file systems of volumes that a node process left frozen when it was killed while copying them. It does
/// not wait for the store or any other component.
pub fn thaw() {
    // A native machine sees the devices of its host.
    if !is_native()
        && let Err(error) = podium_disks::remove_stale_snapshots()
    {
        tracing::error!(
            "cannot end the snapshots of the previous process: {}",
            driver_error(error)
        );
    }
    if let Err(error) = podium_disks::thaw_all(Path::new(VOLUMES_DIR)) {
        tracing::error!(
            "cannot unfreeze volume file systems; one may still be frozen: {}",
            driver_error(error)
        );
    }
}

/// Asks PID 1 to load a kernel module unless it is already loaded.
fn ensure_module(name: &str) -> Result<(), DriverError> {
    // The module's directory already exists during initialization, so check its state.
    let state = std::fs::read_to_string(Path::new("/sys/module").join(name).join("initstate"));
    if state.is_ok_and(|state| state.trim_end() == "live") {
        return Ok(());
    }
    let request = Request::LoadModule(name.to_owned());
    let loaded = Client::connect(SOCKET).and_then(|mut init| init.call(&request));
    loaded.map(drop).map_err(|error| DriverError::new(format!("{:#}", anyhow::Error::from(error))))
}

/// Converts a disk error to a driver error whose message includes all causes.
fn driver_error(error: DiskError) -> DriverError {
    DriverError::new(format!("{:#}", anyhow::Error::from(error)))
}
