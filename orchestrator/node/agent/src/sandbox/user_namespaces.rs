//! Host UID and GID range allocation for pods with user namespaces (`hostUsers: false`).
//!
//! Allocations are recorded only in the configuration files of the pods' shims (supervisor processes). Each file is
//! written before the pod's first process starts and removed after the last exits. Volumes never store these IDs, so a
//! pod's next shim may get a different range.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use podium_shim_protocol::{POD_IDS, PodConfig, paths, record};
use podium_std_ext::MutexExt as _;
use podium_std_ext::format_chain;
use rustix::rand::{GetRandomFlags, getrandom};

/// The host UIDs and GIDs for user namespaces, enough for 4,096 pods. The range is above the IDs that manifests use
/// without user namespaces (up to just over one billion), and below those that programs read as negative.
const IDS: std::ops::Range<u32> = 0x7000_0000..0x8000_0000;

/// A failure to allocate an ID range.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdRangeError {
    #[error(transparent)]
    ListPods(io::Error),
    /// A shim configuration cannot be read or written.
    #[error("{}", format_chain(.0))]
    Record(#[from] record::RecordError),
    #[error("cannot read random bytes: {0}")]
    Random(#[source] rustix::io::Errno),
    #[error("the node has no free ID range for a user namespace")]
    Exhausted,
}

/// Writes a shim configuration with an ID range that no other pod in `run_dir` uses. Blocks.
pub(crate) fn write_with_ids(run_dir: &Path, config: PodConfig) -> Result<(), IdRangeError> {
    static ALLOCATION_LOCK: Mutex<()> = Mutex::new(());
    let _alone = ALLOCATION_LOCK.lock_unpoisoned();
    let mut taken = BTreeSet::new();
    for entry in fs::read_dir(run_dir).map_err(IdRangeError::ListPods)? {
        let path = paths::pod_config(&entry.map_err(IdRangeError::ListPods)?.path());
        let other: Option<PodConfig> = record::read(&path)?;
        taken.extend(other.and_then(|other| other.first_host_id));
    }
    let mut random = [0; size_of::<usize>()];
    getrandom(&mut random, GetRandomFlags::empty()).map_err(IdRangeError::Random)?;
    let first_host_id = Some(choose_range(&taken, usize::from_ne_bytes(random))?);
    let path = paths::pod_config(&run_dir.join(&config.uid));
    Ok(record::write(&path, &PodConfig { first_host_id, ..config })?)
}

/// Returns the first ID of a free range. As in the kubelet, the choice is random, so that a pod cannot predict its host
/// IDs and rarely inherits those of the previous pod.
fn choose_range(taken: &BTreeSet<u32>, random: usize) -> Result<u32, IdRangeError> {
    let free: Vec<u32> =
        IDS.step_by(POD_IDS as usize).filter(|first| !taken.contains(first)).collect();
    let index = random.checked_rem(free.len());
    index.and_then(|index| free.get(index).copied()).ok_or(IdRangeError::Exhausted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocate(run_dir: &Path, uid: &str) -> u32 {
        let dir = run_dir.join(uid);
        fs::create_dir(&dir).unwrap();
        write_with_ids(run_dir, PodConfig { uid: uid.to_owned(), ..PodConfig::default() }).unwrap();
        let written: PodConfig = record::read(&paths::pod_config(&dir)).unwrap().unwrap();
        written.first_host_id.unwrap()
    }

    #[test]
    fn id_range_is_exclusive_until_the_pod_is_removed() {
        let run = tempfile::tempdir().unwrap();
        // With this many pods, random choices that ignored the other pods would collide in 19 of 20 runs.
        let ranges: BTreeSet<u32> =
            (0..160).map(|pod| allocate(run.path(), &pod.to_string())).collect();
        assert_eq!(ranges.len(), 160);
        let mut taken: BTreeSet<u32> = IDS.step_by(POD_IDS as usize).collect();
        assert!(matches!(choose_range(&taken, 7), Err(IdRangeError::Exhausted)));
        taken.remove(&IDS.start);
        assert_eq!(choose_range(&taken, 7).unwrap(), IDS.start);
    }

    #[test]
    fn successive_pods_get_different_id_ranges() {
        let ranges: BTreeSet<u32> =
            (0..5).map(|_| allocate(tempfile::tempdir().unwrap().path(), "a")).collect();
        assert!(ranges.len() > 1, "{ranges:?}");
    }
}
