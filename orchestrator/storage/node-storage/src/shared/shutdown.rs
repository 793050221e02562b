//! The end of shared volumes on a machine that shuts down: first its own mounts, then its servers' other clients. A
//! server needs `node` to let a client go, so this cannot be left to PID 1.

use std::time::Duration;

use podium_agent::unmount_all;
use podium_disks::nfs::server::Server;
use podium_disks::nfs::{self, MountedExport};

/// The longest wait for the machine's own unmounts.
const UNMOUNT_WAIT: Duration = Duration::from_secs(5);
/// The longest wait in all.
const TOTAL_WAIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Unmounts the shared volumes of a node whose pods have stopped. Then waits until its servers have moved, or the other
/// nodes have unmounted their volumes too. Takes no longer than `limit`.
pub async fn release_shared_volumes(node: &str, limit: Duration) {
    let release = async {
        let unmounted = podium_tasks::spawn_blocking(unmount).await;
        if !unmounted.unwrap_or_default() {
            tracing::warn!("cannot unmount a shared volume; its unsynced writes may be lost");
        }
        while Server::all().iter().any(|server| server.has_client_besides(node)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(limit.min(TOTAL_WAIT), release).await.is_err() {
        tracing::warn!("a shared volume is still in use; its clients will wait for a server");
    }
}

/// Returns whether all shared volumes were unmounted in time.
fn unmount() -> bool {
    let mut mounts = MountedExport::all();
    mounts.retain(|mount| mount.is_shared_volume);
    let unmount_each = move || mounts.iter().rev().all(|mount| unmount_all(&mount.folder).is_ok());
    nfs::within(UNMOUNT_WAIT, unmount_each).unwrap_or_default()
}
