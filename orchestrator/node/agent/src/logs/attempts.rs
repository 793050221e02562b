//! Retention of the logs of a container's earlier runs (before restarts). Some are kept in addition to the current and
//! previous logs that `kubectl logs` reads, because the first crash usually shows the cause, and a log shipper reads
//! late if its backend is down. All functions block.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::deleted_pods::RETENTION;
use crate::filesystem::disk_usage::entries;

/// Size budget for the logs of a container's earlier attempts. It is small, because they count towards the pod's
/// ephemeral storage limit.
const BUDGET_BYTES: u64 = 1 << 20;
/// Minimum size that one attempt's log counts against the budget. This caps retention at 32 attempts, which is a few
/// hours of a crash loop.
const MIN_CHARGE_BYTES: u64 = 32 << 10;

/// Removes the logs of attempts before `keep_from` that are older than a day or exceed the budget. Newer attempts take
/// priority.
pub(crate) fn prune(folder: &Path, keep_from: u32, now: SystemTime) {
    let mut attempts = BTreeMap::<u32, Vec<PathBuf>>::new();
    for (name, file) in entries(folder) {
        let attempt = name.split('.').next().and_then(|number| number.parse().ok());
        if let Some(attempt) = attempt.filter(|attempt| *attempt < keep_from) {
            attempts.entry(attempt).or_default().push(file);
        }
    }
    let mut budget_bytes = BUDGET_BYTES;
    for files in attempts.values().rev() {
        let metadata: Vec<_> = files.iter().filter_map(|file| file.metadata().ok()).collect();
        let bytes = metadata.iter().map(fs::Metadata::len).sum::<u64>();
        let modified_at = metadata.iter().filter_map(|metadata| metadata.modified().ok()).max();
        let is_recent =
            modified_at.is_some_and(|at| now.duration_since(at).unwrap_or_default() < RETENTION);
        let charged_bytes = bytes.max(MIN_CHARGE_BYTES);
        if is_recent && bytes > 0 && charged_bytes <= budget_bytes {
            budget_bytes = budget_bytes.saturating_sub(charged_bytes);
        } else {
            // Files that cannot be removed now are removed with the pod.
            files.iter().for_each(|file| drop(fs::remove_file(file)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_attempt_logs_are_limited_by_age_count_and_size() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = |attempt: u32| folder.path().join(format!("{attempt}.log"));
        (0..42).for_each(|attempt| fs::write(log(attempt), "words").expect("a log"));
        fs::write(folder.path().join("39.log.1"), vec![0; 1 << 20]).expect("a part");
        let left = |now| {
            prune(folder.path(), 40, now);
            (0..42).filter(|attempt| log(*attempt).exists()).collect::<Vec<_>>()
        };
        assert_eq!(left(SystemTime::now()), (7..39).chain([40, 41]).collect::<Vec<_>>());
        assert_eq!(left(SystemTime::now() + RETENTION), [40, 41]);
    }
}
