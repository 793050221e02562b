//! Plugin registration (the kubelet's plugin watcher, `pluginregistration/v1`) for CSI drivers, DRA drivers and device
//! plugins. A plugin is registered while its socket exists in or below the registration directory.
//!
//! ```text
//!   socket created ──▶ GetInfo ──▶ volume manager or device manager ──▶ NotifyRegistrationStatus
//! ```
//!
//! Nothing is persisted: after a process restart every socket is registered again.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use podium_plugin_api::client::{CallError, Service};
use podium_plugin_api::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::task::JoinHandle;

use crate::devices::{DraError, PluginError};
use crate::filesystem::disk_usage;
use crate::host::Host;
use crate::volume_manager::CsiRegistrationError;

/// The registration directory, relative to the kubelet root.
const SOCKETS: &str = "plugins_registry";

/// Initial and maximum backoff for plugin registration. A socket may exist shortly before its plugin listens, or remain
/// from an earlier boot.
pub(crate) const BACKOFF_INITIAL: Duration = Duration::from_millis(100);
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Timeout for plugin registration calls. They do no work, so only an overloaded node comes near it.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A failure to register a plugin.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Call(CallError),
    #[error(transparent)]
    Csi(CsiRegistrationError),
    #[error(transparent)]
    Dra(DraError),
    #[error(transparent)]
    DevicePlugin(PluginError),
    #[error("plugins of the type {0:.64} are not supported")]
    UnsupportedType(String),
}

/// A socket's path, inode and creation time, which distinguish it from an earlier socket at that path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Socket {
    path: PathBuf,
    inode: u64,
    created_seconds: i64,
    created_nanoseconds: i64,
}

/// Creates the directories that plugins expect and starts accepting registrations.
pub(crate) fn start(host: &Arc<Host>) -> io::Result<()> {
    for directory in [SOCKETS, "plugins", "pods"] {
        std::fs::create_dir_all(host.config.kubelet_dir.join(directory))?;
    }
    let changes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
    // An inotify descriptor can be read like a pipe.
    podium_tasks::spawn(follow(Arc::clone(host), Receiver::from_owned_fd_unchecked(changes)?));
    Ok(())
}

/// Registers each plugin socket that appears and deregisters each that disappears. `changes` is the inotify descriptor.
async fn follow(host: Arc<Host>, mut changes: Receiver) {
    let mut registrations: BTreeMap<Socket, JoinHandle<()>> = BTreeMap::new();
    loop {
        let present = scan(&host.config.kubelet_dir.join(SOCKETS), &changes);
        let removed: Vec<_> =
            registrations.extract_if(.., |socket, _| !present.contains(socket)).collect();
        for (socket, task) in removed {
            task.abort();
            let _aborted = task.await;
            host.volume_manager.deregister_driver(&socket);
            host.devices.deregister_driver(&socket);
        }
        for socket in present {
            let start =
                |socket: &Socket| podium_tasks::spawn(register(Arc::clone(&host), socket.clone()));
            registrations.entry(socket).or_insert_with_key(start);
        }
        // Events only trigger a rescan. The buffer is large enough for any single event.
        if let Err(error) = changes.read(&mut [0; 512]).await {
            tracing::error!(%error, "cannot watch the plugin directory; no more plugins can register");
            return;
        }
    }
}

/// Lists the sockets in a directory tree. Each directory is watched for changes before it is read.
fn scan(directory: &Path, changes: &Receiver) -> Vec<Socket> {
    let events = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
    if let Err(error) = inotify::add_watch(changes, directory, events) {
        tracing::warn!(directory = %directory.display(), %error, "cannot watch for plugins");
    }
    let mut sockets = Vec::new();
    for (_, path) in disk_usage::entries(directory).filter(|(name, _)| !name.starts_with('.')) {
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => sockets.extend(scan(&path, changes)),
            Ok(metadata) if metadata.file_type().is_socket() => {
                sockets.push(Socket {
                    path,
                    inode: metadata.ino(),
                    created_seconds: metadata.mtime(),
                    created_nanoseconds: metadata.mtime_nsec(),
                });
            }
            _ => {}
        }
    }
    sockets
}

async fn register(host: Arc<Host>, socket: Socket) {
    let mut backoff = BACKOFF_INITIAL;
    while let Err(error) = try_register(&host, &socket).await {
        let error = error.to_string();
        tracing::debug!(socket = %socket.path.display(), error, "plugin registration failed; will retry");
        tokio::time::sleep(backoff).await;
        backoff = BACKOFF_MAX.min(backoff.saturating_mul(2));
    }
}

/// Runs the kubelet's plugin registration protocol once: queries the plugin, registers it by its type, and reports the
/// result to it.
async fn try_register(host: &Host, socket: &Socket) -> Result<(), RegistrationError> {
    let service = Service {
        socket: socket.path.clone(),
        name: "pluginregistration.Registration",
        timeout: CALL_TIMEOUT,
    };
    let info: PluginInfo =
        service.call("GetInfo", InfoRequest::new()).await.map_err(RegistrationError::Call)?;
    let endpoint = match info.endpoint.trim_start_matches("unix://") {
        "" => socket.path.clone(),
        path => PathBuf::from(path),
    };
    let result = match info.type_.as_str() {
        "CSIPlugin" => host
            .volume_manager
            .register_driver(socket, &info, endpoint)
            .await
            .map_err(RegistrationError::Csi),
        "DRAPlugin" => {
            host.devices.register_driver(socket, &info, endpoint).map_err(RegistrationError::Dra)
        }
        "DevicePlugin" => host
            .devices
            .register_plugin(&info.name, &info.supported_versions, endpoint)
            .map_err(RegistrationError::DevicePlugin),
        other => Err(RegistrationError::UnsupportedType(other.to_owned())),
    };
    let mut status = RegistrationStatus { plugin_registered: result.is_ok(), ..Default::default() };
    if let Err(error) = &result {
        status.error = error.to_string();
        tracing::warn!(socket = %socket.path.display(), error = status.error, "cannot register a plugin");
    }
    let _: RegistrationStatusResponse =
        service.call("NotifyRegistrationStatus", status).await.map_err(RegistrationError::Call)?;
    result
}
