//! The files in which a node keeps the [`ReplicaHistory`] of each volume. The file of a replica that has moved away
//! stays, because a store that is rolled back would look for the data here.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use podium_node_common::atomic_file;
use podium_tasks::spawn_blocking;
use podium_types::kinds::podium::replicated_volume::rollback::ReplicaHistory;
use tokio::sync::watch;

const DIRECTORY: &str = "/var/lib/podium/replica-history";
/// How long a primary waits for its file. If the disk hangs, it must still be able to hand the volume over.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// The file of one volume, which a background task writes.
pub(super) struct HistoryFile {
    requested: watch::Sender<Option<ReplicaHistory>>,
    written: watch::Receiver<Option<ReplicaHistory>>,
}

impl HistoryFile {
    /// Also returns the saved history.
    pub(super) async fn open(handle: &str) -> (Self, Option<ReplicaHistory>) {
        let path = locate(handle);
        let source = path.clone();
        let saved = spawn_blocking(move || read(&source)).await.ok().flatten();
        let (requested, requests) = watch::channel(saved.clone());
        let (completions, written) = watch::channel(saved.clone());
        podium_tasks::spawn(write_changes(path, requests, completions));
        (Self { requested, written }, saved)
    }

    pub(super) async fn save(&mut self, history: Option<ReplicaHistory>) {
        if *self.requested.borrow() == history {
            return;
        }
        self.requested.send_replace(history.clone());
        // Only a primary acknowledges writes.
        if history.as_ref().is_some_and(|history| history.primary) {
            let written = self.written.wait_for(|written| *written == history);
            drop(tokio::time::timeout(WRITE_TIMEOUT, written).await);
        }
    }
}

/// Records that the store was rolled back. A volume's object may be unchanged, although a replica on a voter has lost
/// writes. Blocks.
pub fn mark_store_rolled_back() {
    for entry in fs::read_dir(DIRECTORY).into_iter().flatten().flatten() {
        if let Some(history) =
            read(&entry.path()).filter(|history| history.in_sync.contains(&history.node_name))
        {
            write(&entry.path(), &ReplicaHistory { newer: true, ..history });
        }
    }
}

/// Blocks.
#[must_use]
pub fn read_history(handle: &str) -> Option<ReplicaHistory> {
    read(&locate(handle))
}

fn locate(handle: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{handle}.json"))
}

/// Writes the latest requested history to `path` whenever it changes, and announces it on `completions` afterwards.
async fn write_changes(
    path: PathBuf,
    mut requests: watch::Receiver<Option<ReplicaHistory>>,
    completions: watch::Sender<Option<ReplicaHistory>>,
) {
    while requests.changed().await.is_ok() {
        let Some(history) = requests.borrow_and_update().clone() else { continue };
        let path = path.clone();
        let written = spawn_blocking(move || {
            write(&path, &history);
            history
        });
        completions.send_replace(written.await.ok());
    }
}

fn read(path: &Path) -> Option<ReplicaHistory> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(history) => Some(history),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the history of a replica");
            None
        }
    }
}

/// A failure does not stop the volume, which may be on another disk.
fn write(path: &Path, history: &ReplicaHistory) {
    let is_erased = history.members.is_empty();
    let result = if is_erased {
        fs::remove_file(path)
    } else {
        fs::create_dir_all(DIRECTORY)
            .and_then(|()| atomic_file::replace(path, &serde_json::to_vec(history)?))
    };
    if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(path = %path.display(), %error, "cannot save the history of a replica");
    }
}
