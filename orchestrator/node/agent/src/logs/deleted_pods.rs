//! Log retention for deleted pods. Their log directories move to an archive, where log shippers do not read them again.
//!
//! A directory's mtime is the time of the move. Logs are removed after a day, or earlier, oldest first, if the archive exceeds its size
//! limit. All are removed before a pod is evicted for disk pressure. All functions block.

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
/// Minimum size that one pod's logs count against the budget. This caps the archive at 2,048 pods, enough for one day of a CronJob that
/// runs every minute.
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
    (namespace, pod): (&str, &str),
    container: &str,
    options: &LogOptions,
) -> Result<Option<PathBuf>, LogError> {
    // Names contain no underscores. Request values are only compared with file names, never used as paths.
    let prefix = format!("{namespace}_{pod}_");
    let folders = entries(archive).filter(|(name, _)| name.starts_with(&prefix));
    let last = folders.map(|(_, it)| (time_of(&it), it)).max();
    let since = options.since.map(SystemTime::from);
    let Some((_, folder)) = last.filter(|(time, _)| Some(*time) >= since) else { return Ok(None) };
    let all: BTreeMap<String, PathBuf> = entries(&folder).collect();
    let only = all.values().next().filter(|_| container.is_empty() && all.len() == 1);
    let Some(folder) = all.get(container).or(only) else {
        let names: Vec<&str> = all.keys().map(String::as_str).collect();
        return Err(LogError::WhichContainer(pod.to_owned(), names.join(" ")));
    };
    let numbered =
        |(name, log): (String, PathBuf)| Some((name.strip_suffix(".log")?.parse().ok()?, log));
    let attempts: BTreeMap<u32, PathBuf> = entries(folder).filter_map(numbered).collect();
    Ok(attempts.into_values().nth_back(usize::from(options.previous)))
}

/// Cached mtime and size of each archived directory. Archives are immutable, so each is measured once.
#[derive(Debug, Default)]
pub(crate) struct Inventory(BTreeMap<PathBuf, (SystemTime, u64)>);

impl Inventory {
    /// Removes expired logs and those that exceed the size budget. Newer logs take priority.
    pub(crate) fn sweep(&mut self, archive: &Path, now: SystemTime, mut budget_bytes: u64) {
        let mut known = std::mem::take(&mut self.0);
        let measured = |(_, it): (String, PathBuf)| {
            (known.remove(&it).unwrap_or_else(|| (time_of(&it), bytes_of(&it))), it)
        };
        let mut all: Vec<_> = entries(archive).map(measured).collect();
        all.sort_by_key(|((time, _), _)| Reverse(*time));
        for ((time, bytes), folder) in all {
            // A future mtime means that the clock was set back.
            let age = now.duration_since(time).unwrap_or_else(|ahead| ahead.duration());
            if let Some(left) =
                budget_bytes.checked_sub(bytes.max(MIN_CHARGE_BYTES)).filter(|_| age < RETENTION)
            {
                budget_bytes = left;
                self.0.insert(folder, (time, bytes));
            } else if let Err(error) = remove_dir::remove(&folder, &[]) {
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
            |container, options: &LogOptions| find(&shelf, ("a", "p"), container, options).ok();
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
