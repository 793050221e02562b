//! Mounts shared volumes on the nodes of their pods. All pods of a node use one mount, at the staging path.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use podium_agent::{DriverError, NodeVolume, VolumeLocation, is_mount_point};
use podium_dataplane::shared_volumes::connect_mounts;
use podium_disks::DiskError;
use podium_disks::nfs::{self, Export, MountedExport};
use podium_std_ext::MutexExt as _;
use podium_types::kinds::podium::replicated_volume::export::NfsExport;

use super::{MOUNTED, SharedVolumes, network_error};
use crate::{driver_error, ensure_module};

/// A client gives up a connection that has been silent for three times this long, and connects again.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a mount waits for the server before the agent gets the reason, and retries.
const MOUNT_WAIT: Duration = Duration::from_secs(20);
/// How long an unmount waits for a silent server, before it discards the writes that no pod has synced.
const UNMOUNT_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The reason why a shared volume cannot be mounted yet.
#[derive(Debug, thiserror::Error)]
enum MountError {
    #[error("the cluster has not yet admitted this node to the shared volume")]
    NotAdmitted,
    #[error(
        "the shared volume has no server yet, which needs a Ready node with an in-sync replica"
    )]
    NoServer,
    #[error("the server of the shared volume on {0} does not answer yet")]
    Silent(String),
    #[error(transparent)]
    Failed(#[from] DriverError),
}

impl SharedVolumes {
    /// Whether the node must mount the volume over NFS. An export outlasts a change of the access modes while it is in use.
    pub(crate) fn is_shared(&self, volume: &NodeVolume) -> bool {
        volume.is_shared || self.find_export(&volume.location.handle).is_some()
    }

    pub(crate) fn is_client(handle: &str) -> bool {
        MOUNTED.get(handle).is_some()
    }

    /// Mounts a volume at its staging path, once it has a server that answers.
    pub(crate) fn mount(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        nfs::MODULES.into_iter().try_for_each(ensure_module)?;
        let namespace = nfs::open_mounts_namespace().map_err(driver_error)?;
        connect_mounts(namespace.as_fd(), self.node.address).map_err(network_error)?;
        let started = Instant::now();
        loop {
            match self.try_mount(volume) {
                Ok(()) => return Ok(()),
                Err(MountError::Failed(error)) => return Err(error),
                Err(reason) if started.elapsed() >= MOUNT_WAIT => {
                    return Err(DriverError::new(reason.to_string()));
                }
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn try_mount(&self, volume: &NodeVolume) -> Result<(), MountError> {
        let VolumeLocation { handle, staging } = &volume.location;
        if is_mount_point(staging)? {
            return Ok(());
        }
        let export = self.find_export(handle).ok_or(MountError::NotAdmitted)?;
        // An earlier attempt may have used the port of an export that has been removed since.
        if MOUNTED.get(handle).is_some_and(|port| port != export.port) {
            MOUNTED.remove(handle)?;
        }
        MOUNTED.insert(handle, export.port)?;
        self.apply_rules()?;
        let server = export.server_name().ok_or(MountError::NoServer)?;
        let source = Export::of_shared_volume(
            SocketAddr::from((self.node.address, export.port)),
            &self.node.name,
            CONNECTION_TIMEOUT,
            &volume.mount_options,
        );
        match self.nfs.client.mount(&source, staging) {
            Err(DiskError::Silent(_)) => return Err(MountError::Silent(server.to_owned())),
            mounted => mounted.map_err(driver_error)?,
        }
        self.nfs.mounted.notify_one();
        Ok(())
    }

    /// Writes the remaining data to the server, and unmounts the volume.
    pub(crate) fn unmount(&self, location: &VolumeLocation) -> Result<(), DriverError> {
        let VolumeLocation { handle, staging } = location;
        if is_mount_point(staging)? {
            self.flush(handle, staging)?;
            crate::nfs::detach(staging)?;
        }
        MOUNTED.remove(handle)?;
        self.apply_rules()
    }

    /// Waits until no write is pending. A node that is no longer admitted discards its writes, because they could
    /// otherwise overwrite newer data when it is admitted again.
    fn flush(&self, handle: &str, staging: &Path) -> Result<(), DriverError> {
        let (finished, waiting) = mpsc::channel::<()>();
        let root = staging.to_owned();
        let sync = move || {
            // No pod is left to receive an error.
            let _ = File::open(root).and_then(|root| Ok(rustix::fs::syncfs(root)?));
            drop(finished);
        };
        thread::Builder::new().spawn(sync).map_err(DriverError::from_io("flush", staging))?;
        let started = Instant::now();
        while waiting.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if started.elapsed() >= UNMOUNT_WAIT || self.find_export(handle).is_none() {
                let mounts = MountedExport::all().into_iter();
                mounts
                    .filter(|mount| mount.folder == staging)
                    .for_each(|it| it.interrupt_if_silent());
            }
        }
        Ok(())
    }

    /// The volume's export, if this node is one of its clients.
    fn find_export(&self, handle: &str) -> Option<NfsExport> {
        let exports = self.exports.lock_unpoisoned();
        exports.as_ref()?.get(handle).filter(|export| export.has_client(&self.node.name)).cloned()
    }
}
