//! Log retention for deleted pods. Their log directories move to an archive, where log shippers do not read them again.
//!
//! A directory's mtime is the time of the move. Logs are removed after a day, or earlier, oldest first, if the archive
//! exceeds its size limit. All are removed before a pod is evicted for disk pressure. All functions block.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::{LogError, LogOptions};
use crate::filesystem::disk_usage::{bytes_of, entries};
use crate::filesystem::remove_dir;

/// How long the logs of a deleted pod are kept: long enough to investigate an overnight failure.
pub(super) const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// Size budget for the logs of all deleted pods: about one medium-sized container image.
pub(crate) const BUDGET_BYTES: u64 = 128 << 20;
/// Minimum size that one pod's logs count against the budget. This caps the archive at 2,048 pods, enough for one day
/// of a CronJob that runs every minute.
const MIN_CHARGE_BYTES: u64 = 64 << 10;

/// Moves a pod's logs to the archive unless they are empty. Keeps the two newest files of each log.
pub(crate) fn keep(logs: &Path, archive: &Path, now: SystemTime) -> io::Result<()> {
    let has_content =
        files_of(logs).any(|file| file.symlink_metadata().is_ok_and(|it| it.len() > 0));
    let Some(name) = logs.file_name().filter(|_| has_content) else { return Ok(()) };
    for file in files_of(logs) {
        if file.extension().is_some_and(|part| part != "log" && part != "1") {
            fs::remove_file(file)?;
        }
    }
    File::open(logs)?.set_modified(now)?;
    fs::create_dir_all(archive)?;
    fs::rename(logs, archive.join(name))
}

/// Finds the log of the most recently deleted pod with this name. `container` may be empty if only one container ran.
pub(crate) fn find(
    archive: &Path,
    namespace: &str,
    pod: &str,
    container: &str,
    options: &LogOptions,
) -> Result<Option<PathBuf>, LogError> {
    // Names contain no underscores. Request values are only compared with file names, never used as paths.
    let prefix = format!("{namespace}_{pod}_");
    let pod_dirs = entries(archive).filter(|(name, _)| name.starts_with(&prefix));
    let newest = pod_dirs.map(|(_, pod_dir)| (time_of(&pod_dir), pod_dir)).max();
    let Some((deleted_at, pod_dir)) = newest else { return Ok(None) };
    if options.since.is_some_and(|since| deleted_at < SystemTime::from(since)) {
        return Ok(None);
    }
    let container_dirs: BTreeMap<String, PathBuf> = entries(&pod_dir).collect();
    let container_dir = if container.is_empty() && container_dirs.len() == 1 {
        container_dirs.values().next()
    } else {
        container_dirs.get(container)
    };
    let Some(container_dir) = container_dir else {
        let names: Vec<&str> = container_dirs.keys().map(String::as_str).collect();
        return Err(LogError::WhichContainer(pod.to_owned(), names.join(" ")));
    };
    // Logs are named `<attempt>.log`.
    let logs_by_attempt: BTreeMap<u32, PathBuf> = entries(container_dir)
        .filter_map(|(name, log)| Some((name.strip_suffix(".log")?.parse().ok()?, log)))
        .collect();
    let skipped_attempts = usize::from(options.previous);
    Ok(logs_by_attempt.into_values().nth_back(skipped_attempts))
}

/// Cached mtime and size of each archived directory. Archives are immutable, so each is measured once.
#[derive(Debug, Default)]
pub(crate) struct Inventory(BTreeMap<PathBuf, ArchivedLogs>);

#[derive(Debug)]
struct ArchivedLogs {
    deleted_at: SystemTime,
    bytes: u64,
}

impl Inventory {
    /// Removes expired logs and those that exceed the size budget. Newer logs take priority.
    pub(crate) fn sweep(&mut self, archive: &Path, now: SystemTime, mut budget_bytes: u64) {
        let mut cached = std::mem::take(&mut self.0);
        let mut pods = Vec::new();
        for (_, pod_dir) in entries(archive) {
            let logs = cached.remove(&pod_dir).unwrap_or_else(|| ArchivedLogs {
                deleted_at: time_of(&pod_dir),
                bytes: bytes_of(&pod_dir),
            });
            pods.push((pod_dir, logs));
        }
        pods.sort_by_key(|(_, logs)| Reverse(logs.deleted_at));
        for (pod_dir, logs) in pods {
            // A future mtime means that the clock was set back.
            let age = now.duration_since(logs.deleted_at).unwrap_or_else(|ahead| ahead.duration());
            if age < RETENTION
                && let Some(remaining_bytes) =
                    budget_bytes.checked_sub(logs.bytes.max(MIN_CHARGE_BYTES))
            {
                budget_bytes = remaining_bytes;
                self.0.insert(pod_dir, logs);
            } else if let Err(error) = remove_dir::remove(&pod_dir, &[]) {
                tracing::warn!(%error, "cannot remove the logs of a deleted pod; will retry");
            }
        }
    }
}

fn files_of(logs: &Path) -> impl Iterator<Item = PathBuf> {
    entries(logs).flat_map(|(_, container)| entries(&container)).map(|(_, file)| file)
}

fn time_of(folder: &Path) -> SystemTime {
    folder.metadata().and_then(|it| it.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hour(hour: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(hour * 3600)
    }

    /// Creates an archive of pods deleted at hours 1, 2 and so on, each with these logs.
    fn archive(root: &Path, pods: &[&str], logs: &[&str]) -> PathBuf {
        for (at, pod) in (1..).zip(pods) {
            for log in logs.iter().map(|log| root.join(pod).join(log)) {
                fs::create_dir_all(log.parent().expect("a folder")).expect("a folder");
                fs::write(log, "words").expect("a log");
            }
            keep(&root.join(pod), &root.join("shelf"), hour(at)).expect("kept");
        }
        root.join("shelf")
    }

    #[test]
    fn lookup_finds_only_the_latest_deleted_pod_with_the_name() {
        let root = tempfile::tempdir().expect("a folder");
        let pods = ["a_p_z", "a_p_y", "b_p_x", "a_p2_w"];
        let shelf = archive(root.path(), &pods, &["c/9.log", "c/10.log", "c/10.log.2"]);
        let mut options = LogOptions::default();
        let found =
            |container, options: &LogOptions| find(&shelf, "a", "p", container, options).ok();
        assert_eq!(found("", &options), Some(Some(shelf.join("a_p_y/c/10.log"))));
        assert!(!shelf.join("a_p_y/c/10.log.2").exists());
        assert_eq!(found("../b_p_x/c", &options), None);
        options.previous = true;
        assert_eq!(found("c", &options), Some(Some(shelf.join("a_p_y/c/9.log"))));
        options.since = hour(3).try_into().ok();
        assert_eq!(found("c", &options), Some(None));
    }

    #[test]
    fn deleted_pod_logs_are_limited_by_age_and_size() {
        let root = tempfile::tempdir().expect("a folder");
        let shelf = archive(root.path(), &["c", "b", "a"], &["c/0.log"]);
        let mut inventory = Inventory::default();
        let mut left = |at, budget_bytes| {
            inventory.sweep(&shelf, hour(at), budget_bytes);
            ["c", "b", "a"].map(|pod| shelf.join(pod).exists())
        };
        assert_eq!(left(24, BUDGET_BYTES), [true, true, true]);
        assert_eq!(left(25, BUDGET_BYTES), [false, true, true]);
        assert_eq!(left(25, MIN_CHARGE_BYTES), [false, false, true]);
        assert_eq!(left(25, 0), [false; 3]);
    }
}
