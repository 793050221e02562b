//! Tells the peers when the cluster is a [`LargeCluster`], and where its machines are.

use std::sync::Weak;

use podium_peer::{LargeCluster, Peers};
use tokio::sync::watch;

use crate::machine_directory::MachineDirectory;

/// For `global_queue_interval` of a runtime that serves them. Tasks that do not fit a thread's own queue of 256 go to one that tokio
/// looks at more seldom, so that among thousands of connections some beats wait many times as long as others. So the two take turns.
pub const QUEUES_IN_TURN: u32 = 2;

/// For as long as there are both.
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
    (directory.len() > LargeCluster::LEAST).then(|| {
        let mut crowd = LargeCluster::default();
        for entry in directory.values().filter(|entry| !entry.key.is_empty()) {
            crowd.add(&entry.key, &entry.addresses, entry.voter);
        }
        crowd
    })
}
