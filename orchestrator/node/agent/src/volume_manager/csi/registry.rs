//! CSI plugin registration (the kubelet's plugin watcher, `pluginregistration/v1`). A driver is registered while its socket exists in the
//! registration directory.
//!
//! ```text
//!   socket created ──▶ GetInfo ──▶ NodeGetInfo, NodeGetCapabilities ──▶ Node, CSINode ──▶ NotifyRegistrationStatus
//!   socket removed ──▶ Node, CSINode
//! ```
//!
//! Nothing is persisted: after a process restart every socket is registered again.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use podium_types::protobuf::Message;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::task::JoinHandle;

use super::{Plugin, Request, call, parts, text};
use crate::disk_usage;
use crate::volume_manager::VolumeManager;
use crate::volume_manager::driver::DriverError;
use crate::volume_manager::storage_api::{self, StorageError};

/// The registration directory, relative to the kubelet root.
pub(crate) const SOCKETS: &str = "plugins_registry";

const SERVICE: &str = "pluginregistration.Registration";

/// Initial and maximum registration backoff. A new socket exists shortly before it listens, and a stale one may remain from an earlier
/// boot.
const BACKOFF_INITIAL: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// A socket's path, inode and creation time, which distinguish it from an earlier socket at that path.
type Socket = (PathBuf, u64, i64, i64);

/// The drivers that have registered.
#[derive(Default)]
pub(crate) struct Registry {
    /// Newest last. A driver briefly has two entries while it is replaced.
    plugins: Mutex<Vec<(Socket, Arc<Plugin>)>>,
    /// Serializes API updates, so that the last one reflects the current state.
    publish_lock: tokio::sync::Mutex<()>,
}

impl Registry {
    pub(in crate::volume_manager) fn find(&self, name: &str) -> Option<Arc<Plugin>> {
        self.plugins().iter().rfind(|(_, it)| it.name == name).map(|(_, it)| Arc::clone(it))
    }

    /// Returns the name of the driver that had this socket.
    fn remove(&self, socket: &Socket) -> Option<String> {
        let mut plugins = self.plugins();
        let index = plugins.iter().position(|(known, _)| known == socket)?;
        Some(plugins.remove(index).1.name.clone())
    }

    fn plugins(&self) -> MutexGuard<'_, Vec<(Socket, Arc<Plugin>)>> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.plugins.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts watching the registration directory.
pub(crate) fn watch(manager: &Arc<VolumeManager>) -> io::Result<()> {
    let changes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    let kinds = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
    inotify::add_watch(&changes, manager.root.join(SOCKETS), kinds)?;
    // An inotify descriptor can be read like a pipe.
    tokio::spawn(follow(Arc::clone(manager), Receiver::from_owned_fd_unchecked(changes)?));
    Ok(())
}

async fn follow(manager: Arc<VolumeManager>, mut changes: Receiver) {
    let mut known: BTreeMap<Socket, JoinHandle<()>> = BTreeMap::new();
    loop {
        let there = sockets(&manager.root.join(SOCKETS));
        let gone: Vec<_> = known.extract_if(.., |socket, _| !there.contains(socket)).collect();
        for (socket, task) in gone {
            task.abort();
            let _aborted = task.await;
            if let Some(name) = manager.plugins.remove(&socket) {
                tracing::info!(driver = name, "CSI driver deregistered");
                let manager = Arc::clone(&manager);
                tokio::spawn(async move { publish_driver(&manager, &name).await });
            }
        }
        for socket in there {
            let start = |it: &Socket| tokio::spawn(register(Arc::clone(&manager), it.clone()));
            known.entry(socket).or_insert_with_key(start);
        }
        // Events only trigger a rescan. The buffer is large enough for any single event.
        if let Err(error) = changes.read(&mut [0; 512]).await {
            tracing::error!(%error, "cannot watch the plugin directory; no more CSI drivers can register");
            return;
        }
    }
}

fn sockets(folder: &Path) -> Vec<Socket> {
    let socket = |(name, path): (String, PathBuf)| {
        let found = path.symlink_metadata().ok().filter(|it| it.file_type().is_socket())?;
        (!name.starts_with('.')).then(|| (path, found.ino(), found.mtime(), found.mtime_nsec()))
    };
    disk_usage::entries(folder).filter_map(socket).collect()
}

async fn register(manager: Arc<VolumeManager>, socket: Socket) {
    let mut wait = BACKOFF_INITIAL;
    while let Err(error) = attempt(&manager, &socket).await {
        tracing::debug!(socket = %socket.0.display(), %error, "CSI driver registration failed; will retry");
        tokio::time::sleep(wait).await;
        wait = BACKOFF_MAX.min(wait.saturating_mul(2));
    }
}

async fn attempt(manager: &VolumeManager, socket: &Socket) -> Result<(), DriverError> {
    let path = &socket.0;
    let info = call(path, SERVICE, "GetInfo", Message::default()).await?;
    let admitted = admit(manager, socket, &info).await;
    let mut status = Request::default();
    match &admitted {
        Ok(()) => status.0.number(1, 1),
        Err(error) => {
            tracing::warn!(socket = %path.display(), %error, "cannot register CSI driver");
            status = status.text(2, &error.0);
        }
    }
    call(path, SERVICE, "NotifyRegistrationStatus", status.0).await?;
    admitted
}

/// Validates a driver's `PluginInfo` and registers the driver.
async fn admit(manager: &VolumeManager, socket: &Socket, info: &[u8]) -> Result<(), DriverError> {
    let [kind, name, endpoint] = [1, 2, 3].map(|field| text(info, field));
    let is_v1 = |version: &[u8]| version.strip_prefix(b"v").unwrap_or(version).starts_with(b"1.");
    if kind != "CSIPlugin" {
        return Err(DriverError(format!("plugins of the type {kind:.64} are not supported")));
    }
    if !parts(info, 4).any(is_v1) {
        return Err(DriverError("only version 1 of CSI is supported".to_owned()));
    }
    if manager.built_in(&name).is_some() {
        return Err(DriverError(format!(
            "the driver name {name} is reserved for a built-in driver"
        )));
    }
    let endpoint = match endpoint.trim_start_matches("unix://") {
        "" => socket.0.clone(),
        path => PathBuf::from(path),
    };
    let plugin = Plugin::probe(name.clone(), endpoint).await?;
    manager.plugins.remove(socket);
    manager.plugins.plugins().push((socket.clone(), Arc::new(plugin)));
    manager.notice(&storage_api::driver_key(&name));
    if let Err(error) = publish_driver(manager, &name).await {
        manager.plugins.remove(socket);
        return Err(DriverError(error.to_string()));
    }
    tracing::info!(driver = name, "CSI driver registered");
    Ok(())
}

/// Publishes whether the node has this driver, retrying until the API is available.
async fn publish_driver(manager: &VolumeManager, name: &str) -> Result<(), StorageError> {
    let _alone = manager.plugins.publish_lock.lock().await;
    let mut wait = BACKOFF_INITIAL;
    loop {
        let plugin = manager.plugins.find(name);
        let info = plugin.as_ref().map(|plugin| &plugin.node);
        match storage_api::set_driver(&*manager.env.storage, &manager.node, name, info).await {
            Err(StorageError::Conflict | StorageError::Unavailable(_)) => {}
            result => return result,
        }
        tokio::time::sleep(wait).await;
        wait = BACKOFF_MAX.min(wait.saturating_mul(2));
    }
}
