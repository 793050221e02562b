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
/// An outdated file could hide a rollback after the next restart, so a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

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
        let write_file = move |history: &ReplicaHistory| write(&path, history);
        podium_tasks::spawn(write_changes(write_file, requests, completions, RETRY_INTERVAL));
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
            let path = entry.path();
            if let Err(error) = write(&path, &ReplicaHistory { newer: true, ..history }) {
                tracing::error!(path = %path.display(), %error, "cannot record the rollback in the history of a replica");
            }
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

/// Writes the latest requested history whenever it changes, and until that succeeds. Each attempt is announced on
/// `completions`: a failure does not stop the volume, which may be on another disk.
async fn write_changes(
    write_file: impl Fn(&ReplicaHistory) -> io::Result<()> + Clone + Send + 'static,
    mut requests: watch::Receiver<Option<ReplicaHistory>>,
    completions: watch::Sender<Option<ReplicaHistory>>,
    retry_interval: Duration,
) {
    let mut has_failed = false;
    loop {
        tokio::select! {
            changed = requests.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(retry_interval), if has_failed => {}
        }
        let Some(history) = requests.borrow_and_update().clone() else { continue };
        let write_file = write_file.clone();
        let attempt = spawn_blocking(move || (write_file(&history), history));
        // The task fails only if the runtime is shutting down.
        let Ok((result, history)) = attempt.await else { return };
        if let Err(error) = &result
            && !has_failed
        {
            tracing::warn!(volume = history.uid, %error, "cannot save the history of a replica; will retry");
        }
        has_failed = result.is_err();
        completions.send_replace(Some(history));
    }
}

/// Returns `None` for an unreadable file too. The reconciler then vouches for nothing after a rollback of the store.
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

fn write(path: &Path, history: &ReplicaHistory) -> io::Result<()> {
    let is_erased = history.members.is_empty();
    if is_erased {
        return match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
    }
    fs::create_dir_all(DIRECTORY)?;
    atomic_file::replace(path, &serde_json::to_vec(history)?)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn failed_write_is_repeated_without_another_change() {
        let attempts = Arc::new(AtomicU32::new(0));
        let (file, mut file_content) = watch::channel(None);
        let write_file = move |history: &ReplicaHistory| {
            if attempts.fetch_add(1, Ordering::Relaxed) < 2 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.send_replace(Some(history.clone()));
            Ok(())
        };
        let (requested, requests) = watch::channel(None);
        let (completions, _written) = watch::channel(None);
        tokio::spawn(write_changes(write_file, requests, completions, Duration::ZERO));

        let history = ReplicaHistory { revision: 7, ..ReplicaHistory::default() };
        requested.send_replace(Some(history.clone()));
        let saved = file_content.wait_for(|content| content.as_ref() == Some(&history));
        tokio::time::timeout(Duration::from_secs(30), saved).await.unwrap().unwrap();
    }

    #[test]
    fn replica_history_format_matches_its_fixtures() {
        podium_formats::Format::new("replica-history", 1)
            .bytes("path", locate("HANDLE").as_os_str().as_encoded_bytes())
            .json::<ReplicaHistory>("history")
            .check();
    }
}
