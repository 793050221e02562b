//! Registered CSI drivers, and their entries in the Node and the CSINode. [`crate::plugin_watcher`] finds the drivers.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use podium_plugin_api::client::CallError;
use podium_plugin_api::registration::PluginInfo;
use podium_std_ext::MutexExt as _;

use super::Plugin;
use crate::plugin_watcher::{BACKOFF_INITIAL, BACKOFF_MAX, Socket};
use crate::volume_manager::VolumeManager;
use crate::volume_manager::storage_api::{self, StorageError};

/// A failure to register a CSI driver.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CsiRegistrationError {
    #[error("only version 1 of CSI is supported")]
    UnsupportedVersion,
    #[error("the driver name {0} is reserved for a built-in driver")]
    ReservedName(String),
    #[error(transparent)]
    Call(CallError),
    /// The Node or the CSINode cannot be updated.
    #[error(transparent)]
    Publish(StorageError),
}

/// The CSI drivers that have registered on this node.
#[derive(Default)]
pub(crate) struct Registry {
    /// The registered drivers and their sockets, newest last. A driver briefly has two entries while it is replaced.
    plugins: Mutex<Vec<(Socket, Arc<Plugin>)>>,
    /// Serializes API updates, so that the last one reflects the current state.
    publish_lock: tokio::sync::Mutex<()>,
}

impl Registry {
    pub(in crate::volume_manager) fn find(&self, name: &str) -> Option<Arc<Plugin>> {
        self.plugins()
            .iter()
            .rfind(|(_, plugin)| plugin.name == name)
            .map(|(_, plugin)| Arc::clone(plugin))
    }

    /// Removes the driver that had this socket, and returns its name.
    fn remove(&self, socket: &Socket) -> Option<String> {
        let mut plugins = self.plugins();
        let index = plugins.iter().position(|(registered, _)| registered == socket)?;
        Some(plugins.remove(index).1.name.clone())
    }

    fn plugins(&self) -> MutexGuard<'_, Vec<(Socket, Arc<Plugin>)>> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.plugins.lock_unpoisoned()
    }
}

impl VolumeManager {
    /// Validates a driver's `PluginInfo` and registers the driver.
    pub(crate) async fn register_driver(
        &self,
        socket: &Socket,
        info: &PluginInfo,
        endpoint: PathBuf,
    ) -> Result<(), CsiRegistrationError> {
        let name = &info.name;
        if !info
            .supported_versions
            .iter()
            .any(|version| version.trim_start_matches('v').starts_with("1."))
        {
            return Err(CsiRegistrationError::UnsupportedVersion);
        }
        if self.built_in(name).is_some() {
            return Err(CsiRegistrationError::ReservedName(name.clone()));
        }
        let plugin = Plugin::probe(name.clone(), endpoint).await?;
        self.plugins.remove(socket);
        self.plugins.plugins().push((socket.clone(), Arc::new(plugin)));
        self.handle_change(&storage_api::driver_key(name));
        if let Err(error) = publish_driver(self, name).await {
            self.plugins.remove(socket);
            return Err(CsiRegistrationError::Publish(error));
        }
        tracing::info!(driver = name, "CSI driver registered");
        Ok(())
    }

    /// Deregisters the driver that had this socket, if any.
    pub(crate) fn deregister_driver(self: &Arc<Self>, socket: &Socket) {
        if let Some(name) = self.plugins.remove(socket) {
            tracing::info!(driver = name, "CSI driver deregistered");
            let manager = Arc::clone(self);
            podium_tasks::spawn(async move { publish_driver(&manager, &name).await });
        }
    }
}

/// Publishes in the Node and CSINode whether this node has the driver, retrying until the API is available.
async fn publish_driver(manager: &VolumeManager, name: &str) -> Result<(), StorageError> {
    let _alone = manager.plugins.publish_lock.lock().await;
    let mut backoff = BACKOFF_INITIAL;
    loop {
        let plugin = manager.plugins.find(name);
        let info = plugin.as_ref().map(|plugin| &plugin.node);
        match storage_api::set_driver(&*manager.env.storage, &manager.node, name, info).await {
            Err(StorageError::Conflict | StorageError::Unavailable(_)) => {}
            result => return result,
        }
        tokio::time::sleep(backoff).await;
        backoff = BACKOFF_MAX.min(backoff.saturating_mul(2));
    }
}
