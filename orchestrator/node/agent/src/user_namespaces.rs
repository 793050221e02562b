//! Which of the node's user and group ids a pod with a user namespace gets.
//!
//! The shims' configurations are the only record: one is written before its pod has a process, and removed after the last is dead.
//! No volume holds these ids, so a pod may get others with its next shim.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use podium_shim_protocol::{POD_IDS, PodConfig, paths, record};

use crate::sandbox::describe;

/// Above the ids that manifests give to pods without a user namespace, which go up to a good billion, and below what programs take for
/// a negative number: room for 4,096 pods.
const IDS: std::ops::Range<u32> = 0x7000_0000..0x8000_0000;

/// Writes the configuration of a pod's shim, with ids that no other in `run_dir` has. Blocks.
pub(crate) fn write_with_ids(run_dir: &Path, config: PodConfig) -> Result<(), String> {
    static CHOOSING: Mutex<()> = Mutex::new(());
    let _alone = CHOOSING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut taken = BTreeSet::new();
    for entry in fs::read_dir(run_dir).map_err(|error| describe(&error))? {
        let path = paths::pod_config(&entry.map_err(|error| describe(&error))?.path());
        let other: Option<PodConfig> = record::read(&path).map_err(|error| describe(&error))?;
        taken.extend(other.and_then(|other| other.first_host_id));
    }
    let free = IDS.step_by(POD_IDS as usize).find(|first| !taken.contains(first));
    let first_host_id = Some(free.ok_or("the node has no user ids left")?);
    let path = paths::pod_config(&run_dir.join(&config.uid));
    record::write(&path, &PodConfig { first_host_id, ..config }).map_err(|error| describe(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_one_pods_until_it_is_gone() {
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
