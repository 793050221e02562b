//! Cleanup of a pod's data on the node, with retries.
//!
//! The pod and volume records are removed last, so that cleanup can resume after a restart.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::task::JoinError;

use crate::devices::DeviceError;
use crate::filesystem::remove_dir::{self, RemovalError};
use crate::host::Host;
use crate::interface::PodRef;
use crate::logs::deleted_pods;
use crate::volume_manager::BlockReason;
use crate::volumes::{VolumeDirs, VolumeError, kubelet_layout};

/// Initial and maximum retry backoff. Most failures clear quickly, and persistent ones need an operator.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// A failed step of a pod's cleanup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CleanupError {
    #[error(transparent)]
    ManagedVolume(#[from] BlockReason),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    LocalVolume(#[from] VolumeError),
    #[error(transparent)]
    Removal(#[from] RemovalError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Cleans up a deleted pod in the background, retrying until it succeeds.
pub(crate) fn clear(host: Arc<Host>, pod: PodRef) {
    podium_tasks::spawn(async move {
        let mut wait = BACKOFF_INITIAL;
        while let Err(error) = clear_once(&host, &pod).await {
            tracing::warn!(%pod, error = error.to_string(), "cannot clean up a deleted pod; will retry");
            tokio::time::sleep(wait).await;
            wait = BACKOFF_MAX.min(wait.saturating_mul(2));
        }
    });
}

async fn clear_once(host: &Arc<Host>, pod: &PodRef) -> Result<(), CleanupError> {
    host.volume_manager.release(&pod.uid).await?;
    host.devices.release(&pod.uid).await?;
    let (host, pod) = (Arc::clone(host), pod.clone());
    let removed = podium_tasks::spawn_blocking(move || {
        remove_data(&host, &pod.uid)?;
        remove_logs_and_record(&host, &pod)
    });
    removed.await?
}

/// Removes a pod's local volumes, writable container layers and runtime directory. Blocks.
pub(crate) fn remove_data(host: &Host, uid: &str) -> Result<(), CleanupError> {
    let folders = VolumeDirs::new(&host.config, uid);
    host.tokens.forget(uid);
    host.certificates.forget(uid);
    kubelet_layout::remove(&kubelet_layout::locate(&host.config, uid))?;
    host.volumes.tear_down(&folders)?;
    for folder in ["containers", "etc"] {
        remove(&folders.pod.join(folder))?;
    }
    remove(&host.config.shim_dir(uid))
}

/// Archives a pod's logs and removes its record. Blocks.
pub(crate) fn remove_logs_and_record(host: &Host, pod: &PodRef) -> Result<(), CleanupError> {
    let logs = host.config.pod_log_dir(&pod.namespace, &pod.name, &pod.uid);
    if let Err(error) = deleted_pods::keep(&logs, &host.config.kept_log_dir(), SystemTime::now()) {
        tracing::warn!(%pod, %error, "cannot archive the logs of a deleted pod");
    }
    remove(&logs)?;
    remove(&host.config.pod_dir(&pod.uid))
}

fn remove(folder: &Path) -> Result<(), CleanupError> {
    Ok(remove_dir::remove(folder, &[])?)
}
