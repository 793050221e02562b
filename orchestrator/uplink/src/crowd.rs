//! Tells the peers when the cluster is a [`Crowd`], and where its machines are.

use std::sync::Weak;

use podium_peer::{Crowd, Peers};
use tokio::sync::watch;

use crate::directory::Directory;

/// For as long as there are both.
pub async fn follow(peers: Weak<Peers>, mut directory: watch::Receiver<Directory>) {
    while let Some(peers) = peers.upgrade() {
        peers.set_crowd(crowd(&directory.borrow_and_update()));
        drop(peers);
        if directory.changed().await.is_err() {
            return;
        }
    }
}

fn crowd(directory: &Directory) -> Option<Crowd> {
    (directory.len() > Crowd::LEAST).then(|| {
        let mut crowd = Crowd::default();
        for entry in directory.values().filter(|entry| !entry.key.is_empty()) {
            crowd.add(&entry.key, &entry.addresses, entry.voter);
        }
        crowd
    })
}
