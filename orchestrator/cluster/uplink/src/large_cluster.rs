//! Switches peer discovery to large-cluster mode, in which machines no longer all connect to each other. When the cluster is large, it
//! passes the machines' addresses to the peer transport in a [`LargeCluster`].

use std::sync::Weak;

use podium_peer::{LargeCluster, Peers};
use tokio::sync::watch;

use crate::machine_directory::MachineDirectory;

/// The `global_queue_interval` for a runtime that serves many nodes. Tasks that overflow a thread's 256-entry queue go to a global queue
/// that tokio polls less often, so some heartbeats would wait far longer than others. This value alternates between the queues.
pub const GLOBAL_QUEUE_INTERVAL: u32 = 2;

/// Runs until the peer transport or the directory is dropped.
pub async fn follow(peers: Weak<Peers>, mut directory: watch::Receiver<MachineDirectory>) {
    while let Some(peers) = peers.upgrade() {
        peers.set_crowd(crowd(&directory.borrow_and_update()));
        drop(peers);
        if directory.changed().await.is_err() {
            return;
        }
    }
}

fn crowd(directory: &MachineDirectory) -> Option<LargeCluster> {
    (directory.len() > LargeCluster::THRESHOLD).then(|| {
        let mut crowd = LargeCluster::default();
        for entry in directory.values().filter(|entry| !entry.key.is_empty()) {
            crowd.add(&entry.key, &entry.addresses, entry.voter);
        }
        crowd
    })
}
