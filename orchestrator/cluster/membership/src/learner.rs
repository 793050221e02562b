//! The files that let a learner take over from the only voter.
//!
//! A worker saves the learners' keys, so that it still trusts the successor after a restart. A learner saves when it last
//! had every write, so that a quorum recovery can say how old its copy is.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use podium_control_plane::RaftStore;
use podium_node_common::atomic_file;
use podium_store::{Role, StoreHandle as _};
use podium_tasks::spawn_blocking;
use podium_uplink::voters::Voters;
use tokio::sync::watch;

/// One base64 key per line.
const KEYS_FILE: &str = "learners";
/// A time as in RFC 3339.
const SYNCED_FILE: &str = "synced";
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Reads the saved keys from the identity directory. Without them, a worker learns of the learners from a voter.
pub(crate) fn read_keys(directory: &Path) -> Vec<Vec<u8>> {
    let text = read_text(&directory.join(KEYS_FILE));
    text.lines().filter_map(|line| STANDARD.decode(line).ok()).collect()
}

/// Makes a worker trust these learners, and saves their keys if they have changed. Blocks for that rare, small write.
pub fn update_keys(directory: &Path, voters: &Voters, keys: &[Vec<u8>]) {
    if !voters.replace_learners(keys.iter().cloned()) {
        return;
    }
    let text: String = keys.iter().map(|key| STANDARD.encode(key) + "\n").collect();
    if let Err(error) = atomic_file::replace(&directory.join(KEYS_FILE), text.as_bytes()) {
        tracing::warn!(%error, "cannot save the learners' keys");
    }
}

/// Returns the saved time at which this learner last had every write. The true time may be a minute later.
pub(crate) fn read_sync_time(directory: &Path) -> Option<Timestamp> {
    read_text(&directory.join(SYNCED_FILE)).trim().parse().ok()
}

/// Saves `synced_at` periodically while this member is a learner.
pub(crate) async fn save_sync_times(
    store: Arc<RaftStore>,
    directory: PathBuf,
    mut synced_at: watch::Receiver<Option<SystemTime>>,
) {
    while synced_at.changed().await.is_ok() {
        let time = *synced_at.borrow_and_update();
        if let Some(time) = time.filter(|_| store.status().role == Role::Learner) {
            let file = directory.join(SYNCED_FILE);
            let saved = spawn_blocking(move || write_time(&file, time)).await;
            if let Err(error) = saved.map_err(io::Error::other).flatten() {
                tracing::warn!(%error, "cannot save the time of the last contact with the voter");
            }
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

fn write_time(file: &Path, time: SystemTime) -> io::Result<()> {
    let time = Timestamp::try_from(time).map_err(io::Error::other)?;
    atomic_file::replace(file, format!("{time:.0}\n").as_bytes())
}

fn read_text(file: &Path) -> String {
    let bytes = atomic_file::read(file).ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_time_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let (path, voters) = (directory.path(), Voters::new([vec![1]]));
        assert_eq!((read_keys(path), read_sync_time(path)), (Vec::new(), None));
        for keys in [vec![vec![2], vec![3]], Vec::new()] {
            update_keys(path, &voters, &keys);
            assert_eq!(read_keys(path), keys);
            assert_eq!(voters.trusts(&[2]), !keys.is_empty());
        }
        let time: Timestamp = "2027-01-04T10:00:00Z".parse().unwrap();
        write_time(&path.join(SYNCED_FILE), time.into()).unwrap();
        assert_eq!(read_sync_time(path), Some(time));
    }
}
