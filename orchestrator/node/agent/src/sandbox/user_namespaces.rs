//! Host UID and GID range allocation for pods with user namespaces (`hostUsers: false`).
//!
//! Allocations are recorded only in the configuration files of the pods' shims (supervisor processes). Each file is written before the
//! pod's first process starts and removed after the last exits. Volumes never store these IDs, so a pod's next shim may get a different
//! range.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use podium_shim_protocol::{POD_IDS, PodConfig, paths, record};

use crate::sandbox::describe;

/// The host UIDs and GIDs for user namespaces, enough for 4,096 pods. The range is above the IDs that manifests use without user namespaces
/// (up to just over one billion), and below those that programs read as negative.
const IDS: std::ops::Range<u32> = 0x7000_0000..0x8000_0000;

/// A failure to allocate an ID range.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdRangeError {
    #[error(transparent)]
    ListPods(io::Error),
    /// A shim configuration cannot be read or written.
    #[error("{}", describe(.0))]
    Record(#[from] record::RecordError),
    #[error("the node has no free ID range for a user namespace")]
    Exhausted,
}

/// Writes a shim configuration with an ID range that no other pod in `run_dir` uses. Blocks.
pub(crate) fn write_with_ids(run_dir: &Path, config: PodConfig) -> Result<(), IdRangeError> {
    static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());
    let _alone = ALLOCATION_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let mut taken = BTreeSet::new();
    for entry in fs::read_dir(run_dir).map_err(IdRangeError::ListPods)? {
        let path = paths::pod_config(&entry.map_err(IdRangeError::ListPods)?.path());
        let other: Option<PodConfig> = record::read(&path)?;
        taken.extend(other.and_then(|other| other.first_host_id));
    }
    let free = IDS.step_by(POD_IDS as usize).find(|first| !taken.contains(first));
    let first_host_id = Some(free.ok_or(IdRangeError::Exhausted)?);
    let path = paths::pod_config(&run_dir.join(&config.uid));
    Ok(record::write(&path, &PodConfig { first_host_id, ..config })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_range_is_exclusive_until_the_pod_is_removed() {
        let run = tempfile::tempdir().unwrap();
        let give = |uid: &str| {
            let dir = run.path().join(uid);
            fs::create_dir(&dir).unwrap();
            let config = PodConfig { uid: uid.to_owned(), ..PodConfig::default() };
            write_with_ids(run.path(), config).unwrap();
            let written: PodConfig = record::read(&paths::pod_config(&dir)).unwrap().unwrap();
            written.first_host_id.unwrap() - IDS.start
        };
        assert_eq!([give("a"), give("b")], [0, POD_IDS]);
        fs::remove_dir_all(run.path().join("a")).unwrap();
        assert_eq!([give("c"), give("d")], [0, 2 * POD_IDS]);
    }
}
