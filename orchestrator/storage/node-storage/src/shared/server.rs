//! Starts, disconnects and stops the NFS servers of shared volumes, as each volume's task directs.

use std::collections::BTreeSet;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use podium_agent::DriverError;
use podium_dataplane::shared_volumes::{
    CLIENT_ADDRESS, SERVER_PORT, connect_server, disconnect_server,
};
use podium_disks::nfs::server::{MODULE, Server, ServerSettings};
use podium_std_ext::MutexExt as _;
use podium_types::kinds::podium::replicated_volume::export::NfsExport;

use super::{SERVED, SharedVolumes, network_error};
use crate::{driver_error, ensure_module};

/// How long a silent client keeps its locks. A new server waits as long for a client that has failed with the old one.
/// Clients renew after two thirds of it.
const LEASE: Duration = Duration::from_secs(12);

/// The volumes by the state of their server in this process.
#[derive(Debug, Default)]
pub(super) struct ServerStates {
    running: BTreeSet<String>,
    /// These must not be connected until their volume has been closed.
    fenced: BTreeSet<String>,
}

impl SharedVolumes {
    pub(crate) fn has_server(&self, handle: &str) -> bool {
        self.servers.lock_unpoisoned().running.contains(handle)
    }

    /// Serves the volume that is mounted at `root`, unless this process already does.
    pub(crate) fn start_server(
        &self,
        handle: &str,
        root: &Path,
        export: &NfsExport,
    ) -> Result<(), DriverError> {
        if self.has_server(handle) {
            return Ok(());
        }
        ensure_module(MODULE)?;
        let server = Server::of_volume(handle).map_err(driver_error)?;
        SERVED.insert(handle, export.port)?;
        let settings = ServerSettings {
            root,
            port: SERVER_PORT,
            client_address: CLIENT_ADDRESS,
            nodes: export.clients.iter().map(|client| client.node_name.as_str()).collect(),
            lease: LEASE.saturating_mul(self.node.factor),
        };
        let namespace = server.start(&settings).map_err(driver_error)?;
        let mut states = self.servers.lock_unpoisoned();
        let connected = match states.fenced.contains(handle) {
            true => Ok(()),
            false => connect_server(export.port, namespace.as_fd(), self.node.address),
        };
        if let Err(error) = connected {
            drop(states);
            self.stop_server(handle)?;
            return Err(network_error(error));
        }
        states.running.insert(handle.to_owned());
        Ok(())
    }

    /// Cuts the volume's server off from its clients, which then wait for the next one. They would otherwise get the
    /// errors of a volume that has lost its replicas. Never blocks on the volume.
    pub(crate) fn fence_server(&self, handle: &str) -> Result<(), DriverError> {
        let mut states = self.servers.lock_unpoisoned();
        states.fenced.insert(handle.to_owned());
        SERVED.get(handle).map_or(Ok(()), disconnect_server).map_err(network_error)
    }

    /// Ends the effect of [`Self::fence_server`], before the volume is opened again.
    pub(crate) fn end_fence(&self, handle: &str) {
        self.servers.lock_unpoisoned().fenced.remove(handle);
    }

    /// Stops the volume's server, if it has one on this node.
    pub(crate) fn stop_server(&self, handle: &str) -> Result<(), DriverError> {
        let Some(port) = SERVED.get(handle) else { return Ok(()) };
        self.servers.lock_unpoisoned().running.remove(handle);
        disconnect_server(port).map_err(network_error)?;
        Server::of_volume(handle).and_then(|server| server.stop()).map_err(driver_error)?;
        SERVED.remove(handle)
    }
}
